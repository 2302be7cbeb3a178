// Reads MessagePack, as far as showing it needs.
const DEPTH_MAX = 100;
const NUMBERS = ["Float32", "Float64", "Uint8", "Uint16", "Uint32", "BigUint64", "Int8", "Int16", "Int32", "BigInt64"];
const CONSTANTS = { 0xc0: "null", 0xc2: "false", 0xc3: "true" };

/** Returns the value as JSON text, which keeps 64-bit numbers exact, or null unless the bytes are exactly one value. */
export function msgpackToJson(bytes) {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
  let at = 0;

  function skip(count) {
    if (at + count > bytes.length) throw new RangeError();
    return (at += count) - count;
  }
  const take = (count) => bytes.subarray(skip(count), at);
  const number = (type) => view[`get${type}`](skip(type.match(/\d+/)[0] / 8));
  const length = (power) => number(`Uint${8 << power}`);
  const string = (count) => JSON.stringify(decoder.decode(take(count)));
  const binary = (count) => `"0x${Array.from(take(count), (byte) => byte.toString(16).padStart(2, "0")).join("")}"`;
  const extension = (count) => `{"extension":${number("Int8")},"data":${binary(count)}}`;

  function items(count, item) {
    if (count > bytes.length - at) throw new RangeError();
    const found = [];
    while (found.length < count) found.push(item());
    return found.join(",");
  }

  function value(depth) {
    const array = (count) => `[${items(count, () => value(depth + 1))}]`;
    const map = (count) => `{${items(count, () => `${value(depth + 1)}:${value(depth + 1)}`)}}`;
    const code = bytes[skip(1)];
    if (depth > DEPTH_MAX || code === 0xc1) throw new RangeError();
    if (code < 0x80) return String(code);
    if (code < 0x90) return map(code - 0x80);
    if (code < 0xa0) return array(code - 0x90);
    if (code < 0xc0) return string(code - 0xa0);
    if (code < 0xc4) return CONSTANTS[code];
    if (code < 0xc7) return binary(length(code - 0xc4));
    if (code < 0xca) return extension(length(code - 0xc7));
    if (code < 0xd4) return String(number(NUMBERS[code - 0xca]));
    if (code < 0xd9) return extension(1 << (code - 0xd4));
    if (code < 0xdc) return string(length(code - 0xd9));
    if (code < 0xde) return array(length(code - 0xdb));
    if (code < 0xe0) return map(length(code - 0xdd));
    return String(code - 0x100);
  }

  try {
    const text = value(0);
    return at === bytes.length ? text : null;
  } catch {
    return null;
  }
}
