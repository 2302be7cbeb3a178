// Shows keys, values and headers as JSON, text or hex.
import { element } from "./common.js";

const HIGHLIGHTED_CHARACTERS_MAX = 200000;
const INDENT_MAX = 40;

/** Spells out control characters, and those that would reorder the text around them. */
export const visible = (text) =>
  text.replace(
    /[\0-\x08\x0b-\x1f\x7f-\x9f\u200b\u2028-\u202e\u2066-\u2069\ufeff]/g,
    (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );

/** Shows where a text ends, and spells out the spaces there. */
export const quoted = (text) => `“${visible(text).replace(/^\s+|\s+$/g, (spaces) => "␣".repeat(spaces.length))}”`;

export function bytesOf(owner, field) {
  const encoded = owner[`${field}_base64`];
  if (encoded) return Uint8Array.from(atob(encoded), (char) => char.charCodeAt(0));
  return new TextEncoder().encode(owner[field] ?? "");
}

const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

/** Decodes the escapes that JSON writers put for letters beyond ASCII. */
export const unescaped = (text) =>
  text.replace(/\\\\|\\u(?!00[0-7])([0-9a-fA-F]{4})/g, (whole, code) => (code ? String.fromCharCode(parseInt(code, 16)) : whole));

/** A key or value on one line. */
export function inline(owner, field) {
  if (owner[field] === null) return element("i", "muted", "null");
  if (owner[field] === undefined) return element("span", "", element("span", "badge", "hex"), " ", hex(bytesOf(owner, field)));
  return visible(owner[field]);
}

export function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = bytes.subarray(at, at + 16);
    const text = String.fromCharCode(...row).replace(/[^ -~]/g, ".");
    lines.push(`${at.toString(16).padStart(8, "0")}  ${hex(row).padEnd(47)}  ${text}`);
  }
  return lines.join("\n");
}

export function isJson(text) {
  try {
    JSON.parse(text ?? "");
    return true;
  } catch {
    return false;
  }
}

/** Indents the original tokens: parsing would round large numbers and drop repeated names. */
export function prettyJson(text) {
  const tokens = unescaped(text).match(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g);
  let depth = 0;
  const newline = (step) => "\n" + "  ".repeat(Math.min(INDENT_MAX, (depth += step)));
  const plain = text.length > HIGHLIGHTED_CHARACTERS_MAX;
  const parts = tokens.map((token, index) => {
    if (token === "{" || token === "[") return token + newline(1);
    if (token === "}" || token === "]") return newline(-1) + token;
    if (token === ",") return token + newline(0);
    if (token === ":") return ": ";
    const kind = tokens[index + 1] === ":" ? "json-name" : token[0] === '"' ? "json-string" : "json-literal";
    return plain ? visible(token) : element("span", kind, visible(token));
  });
  if (plain) return parts.join("");
  const fragment = new DocumentFragment();
  for (const part of parts) fragment.append(part);
  return fragment;
}

export function size(bytes) {
  const units = ["KiB", "MiB", "GiB", "TiB"];
  const power = units.findLastIndex((_, index) => bytes >= 1024 ** (index + 1));
  return power < 0 ? `${bytes} B` : `${(bytes / 1024 ** (power + 1)).toFixed(1)} ${units[power]}`;
}

export function localTime(ms) {
  const shifted = new Date(ms - new Date(ms).getTimezoneOffset() * 60000);
  return isNaN(shifted) ? String(ms) : shifted.toISOString().slice(0, -1).replace("T", " ");
}
