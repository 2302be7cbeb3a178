// One record: its row, its details, and what can be done with it.
import { element, located } from "./common.js";
import { toast } from "./dialogs.js";
import { bytesOf, hexDump, inline, isJson, localTime, prettyJson, quoted, size, unescaped, visible } from "./formats.js";
import { msgpackToJson } from "./msgpack.js";
import { isRefused } from "./rights.js";

function save(name, parts) {
  const href = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  Object.assign(element("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60000);
}

/** navigator.clipboard is missing on plain HTTP. */
function copy(text) {
  const write = (event) => {
    event.clipboardData.setData("text/plain", text);
    event.preventDefault();
  };
  document.addEventListener("copy", write);
  const copied = document.execCommand("copy");
  document.removeEventListener("copy", write);
  toast(copied ? "Copied" : "The browser does not allow copying.", copied ? "good" : "bad");
}

export const tool = (label, onclick) => Object.assign(element("button", "small", label), { onclick });

/** A button for forms.js. */
export function action(label, tone, data) {
  const form = element("form", "", element("button", `small ${tone}`, label));
  Object.assign(form.dataset, data);
  form.hidden = isRefused(data.api);
  return form;
}

function cancelAction({ handle }) {
  const texts = { confirm: "Cancel this message?", consequence: "It will never be delivered.", done: "The message is cancelled" };
  return action("Cancel", "danger", { api: `DELETE /api/delayed/${handle}`, ...texts });
}

function cause({ dead, partition, offset, queue_id }, url) {
  const api = (verb) => `POST ${url}/${verb}-dead-letter`;
  const retry = action("Retry", "", {
    api: api("retry"),
    body: JSON.stringify({ partition, offset, queue_id, ...(dead.amqp && { to: dead.queue }) }),
    confirm: `Move this dead letter to ${dead.amqp ? "{to}" : dead.queue}?`,
    consequence: "Its headers say that it died there. It leaves this queue once that one has it.",
    done: "The dead letter is retried",
  });
  const remove = action("Delete", "danger", {
    api: api("delete"),
    body: JSON.stringify({ partition, offset, queue_id }),
    confirm: "Delete the dead letter at offset {offset}?",
    consequence: "This cannot be undone.",
    done: "The dead letter is deleted",
  });
  const badge = element("span", "badge bad", visible(`dead: ${dead.reason}, attempt ${dead.attempts}`));
  return [
    element("span", "muted", dead.time_ms ? `died ${localTime(dead.time_ms).slice(0, -4)}` : ""),
    element("span", "cause", badge, " ", visible(dead.error || `in ${dead.queue}`)),
    element("span", "buttons", retry, remove),
  ];
}

function standing({ state, attempt, next_try_ms, holder, last_error, handle, partition, offset, queue_id }, url) {
  const remove = action("Remove", "danger", {
    api: `POST ${url}/purge`,
    body: JSON.stringify({ partition, offset, queue_id }),
    confirm: "Remove the message at offset {offset}?",
    consequence: "No worker will get it. This cannot be undone.",
    done: "The message is removed",
  });
  const label = attempt > 1 || state === "running" ? `${state}, attempt ${attempt}` : state;
  const facts = [
    state === "blocked" && "behind an earlier message with its key",
    next_try_ms && `next try ${localTime(next_try_ms).slice(0, -4)}`,
    handle && "due at the time above",
    holder && `held by ${holder}`,
    last_error,
  ];
  const badge = element("span", `badge ${{ running: "accent", retrying: "warn", dying: "bad" }[state] ?? ""}`, label);
  return [
    element("span", "", badge),
    element("span", "cause", visible(facts.filter(Boolean).join(" · "))),
    element("span", "buttons", ...(state === "running" ? [] : [handle ? cancelAction({ handle }) : remove])),
  ];
}

function keyOf(record) {
  const owner = record.decoded?.key === undefined ? record : record.decoded;
  return /^\s|\s$/.test(owner.key) ? quoted(owner.key) : inline(owner, "key");
}

function preview(record) {
  if (record.readable === false) return element("i", "muted", "needs read permission");
  const { schema_id, value } = record.decoded ?? {};
  if (schema_id) return element("span", "", element("span", "badge", `schema ${schema_id}`), " ", value ? visible(unescaped(value)) : inline(record, "value"));
  return /^\s*["[{]/.test(record.value) ? visible(unescaped(record.value)) : inline(record, "value");
}

function schemaLink({ id, subject, version }) {
  const href = located(`/schemas/${encodeURIComponent(subject)}?version=${version}`);
  return Object.assign(element("a", "", visible(`${subject}, version ${version} (id ${id})`)), { href });
}

function details(record) {
  const bytes = bytesOf(record, "value");
  const unpacked = "value" in record ? null : msgpackToJson(bytes);
  const { schema_id, schemas = {}, error, value: text = record.value } = record.decoded ?? {};
  const views = {
    ...(unpacked && { MessagePack: () => prettyJson(unpacked) }),
    ...((isJson(text) || (schema_id && !error)) && { JSON: () => prettyJson(text) }),
    Text: () => ("value" in record ? inline(record, "value") : visible(new TextDecoder().decode(bytes))),
    Hex: () => hexDump(bytes),
  };
  const value = element("pre");
  const buttons = Object.entries(views).map(([name, view]) => {
    const button = element("button", "small", name);
    button.onclick = () => {
      for (const other of buttons) other.setAttribute("aria-pressed", other === button);
      value.replaceChildren(view());
    };
    return button;
  });
  buttons.at((text !== undefined && !error) || unpacked ? 0 : -1).onclick();
  const headers = record.headers.map((header) =>
    element("dd", "", element("span", "json-name", visible(header.name)), ": ", inline(header, "value")),
  );
  const facts = element("dl", "", element("dt", "", "Key"), element("dd", "", keyOf(record)));
  if (record.last_error) facts.append(element("dt", "", "Last error"), element("dd", "", visible(record.last_error)));
  if (schemas.key) facts.append(element("dt", "", "Key's schema"), element("dd", "", schemaLink(schemas.key)));
  if (schemas.value) facts.append(element("dt", "", "Schema"), element("dd", "", schemaLink(schemas.value)));
  if (error || (schema_id && !schemas.value)) facts.append(element("dt", "", "Schema id"), element("dd", "", visible(error ?? String(schema_id))));
  if (headers.length) facts.append(element("dt", "", "Headers"), ...headers);
  const name = `${record.topic}-${record.partition}-${record.handle ? "delayed" : record.offset}.${isJson(record.value) ? "json" : "bin"}`;
  const tools = element("span", "buttons", tool("Copy", () => copy(text ?? value.textContent)), tool("Save", () => save(name, [bytes])));
  return [element("div", "", element("div", "views", ...buttons, tools), value), facts];
}

/** `whole` fetches what a preview leaves out. */
export function row(record, url, whole) {
  const summary = element(
    "summary",
    "columns",
    element("span", "muted", localTime(record.timestamp_ms)),
    element("span", "number", record.partition),
    element("span", ...(record.handle && !record.state ? ["buttons", cancelAction(record)] : ["number", record.handle ? "–" : record.offset])),
    element("span", "mono", keyOf(record)),
    element("span", "mono", preview(record)),
    element("span", "number muted", size(record.value_bytes)),
  );
  const { dead } = record;
  if (dead) summary.append(...cause(record, url));
  if (record.state && !(dead && ["dead", "waiting"].includes(record.state))) summary.append(...standing(record, url));
  if (record.latest) summary.append(element("span", "latest", element("span", "badge accent", "latest of its key")));
  const body = element("div", "record");
  const made = element("details", "", summary, body);
  made.ontoggle = async () => {
    try {
      body.replaceChildren(...(made.open ? details(await whole(record)) : []));
    } catch (error) {
      body.replaceChildren(element("p", "notice bad", error.message));
    }
  };
  return Object.assign(made, { record });
}
