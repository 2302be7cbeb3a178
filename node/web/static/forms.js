// Sends forms to the JSON API, as their data attributes say. In the texts, {name} stands for a field.
//   api                    method and URL
//   body                   fixed fields, as JSON
//   confirm, consequence   ask first
//   preview                show the changes of a dry run in that question, whose text can name its result's fields
//   counted                the result's key for a number of messages: count those of the search first, as {count}
//   done                   what to say afterwards
//   then                   or where to go; empty reloads
import { $, api, notify } from "./common.js";
import { changeCounted } from "./counted.js";
import { ask, toast } from "./dialogs.js";
import { isJson } from "./formats.js";

const fill = (text, fields) => text.replace(/\{(\w+)\}/g, (whole, name) => fields[name] ?? whole);

/** Enables the input that belongs to the chosen kind of position. */
export function showPosition(select) {
  for (const kind of ["offset", "time"]) select.form.elements[kind].disabled = select.value !== kind;
}

function parsePair(line) {
  const split = line.indexOf("=");
  if (split < 1) throw new Error(`The line “${line}” is not name=value.`);
  return { name: line.slice(0, split).trim(), value: line.slice(split + 1).trim() };
}

const parsePairs = (text) => text.split(/\r?\n/).filter((line) => line.trim()).map(parsePair);

/** A value in an AMQP table: JSON, or else text. */
function typed(text) {
  if (/^-?[1-9]\d*$/.test(text) && !Number.isSafeInteger(Number(text))) throw new Error(`${text} would be rounded. Put it in quotes to send it as text.`);
  return isJson(text) ? JSON.parse(text) : text;
}

const tableLine = ([name, value]) => `${name}=${JSON.stringify(value)}`;

export function openDialog({ open, api, title, fill }) {
  const form = $(`#${open} form`);
  if (api) form.dataset.api = api;
  if (title) $("h2", form).textContent = title;
  if (fill) form.reset();
  for (const [name, value] of Object.entries(JSON.parse(fill ?? "{}"))) {
    const input = form.elements.namedItem(name);
    if (input) input.value = input.matches("[data-table]") ? Object.entries(value).map(tableLine).join("\n") : value;
  }
  notify($(".notice", form));
  form.parentElement.showModal();
}

export function fieldsOf(form, submitter) {
  const { offset, time, repeated, ...given } = Object.fromEntries(new FormData(form, submitter));
  if (repeated !== undefined && repeated !== given.password) throw new Error("The two passwords differ.");
  const fields = JSON.parse(form.dataset.body ?? "{}");
  for (const [name, value] of Object.entries(given)) {
    const [object, key] = name.split(":");
    const input = $(`[name="${name}"]`, form);
    if (key) (fields[object] ??= {})[key] = value.trim();
    else if (input.type === "checkbox") fields[name] = true;
    else if (input.matches("[data-table]")) fields[name] = Object.fromEntries(parsePairs(value).map((pair) => [pair.name, typed(pair.value)]));
    else if (name === "headers") fields.headers = parsePairs(value);
    else if (value || name === "value") fields[name] = value;
  }
  if (offset || time) fields[$("[data-position]", form).name] = offset ?? `@${new Date(time).toISOString()}`;
  return fields;
}

/** The search as typed. A field that was cleared but still narrows the shown list narrows the change too. */
const searched = () => ($("#search") ? { ...$("#search").applied, ...fieldsOf($("#search")) } : {});

/** Returns the result, or nothing if the user declines. */
async function send(form, submitter) {
  const { confirm, consequence, preview, counted } = form.dataset;
  const [method, url] = form.dataset.api.split(" ");
  const fields = fieldsOf(form, submitter);
  if (counted) return changeCounted(url, { ...searched(), ...fields }, form.dataset);
  const plan = preview === undefined ? {} : await api(method, url, { ...fields, dry_run: true });
  if (confirm && !(await ask(fill(confirm, { ...plan, ...fields }), consequence, plan.changes))) return;
  // A reset applies the offsets that were shown, even if the log has grown since.
  return api(method, url, { ...fields, offsets: plan.offsets });
}

async function submit(form, submitter) {
  const { done, then } = form.dataset;
  const result = await send(form, submitter);
  if (!result) return;
  if (!form.dataset.counted && result.purged === 0) throw new Error("This message is running or gone.");
  if (then === "") return location.reload();
  if (then) return location.assign(fill(then, result));
  form.closest("dialog")?.close();
  const warnings = [...(result.warnings ?? []), result.notice].filter(Boolean);
  toast([fill(done, result), ...warnings].join("\n"), warnings.length ? "warn" : "good");
  document.dispatchEvent(new CustomEvent("changed", { detail: form }));
}

document.addEventListener("submit", async (event) => {
  const form = event.target;
  if (!form.dataset.api) return;
  event.preventDefault();
  if (form.hasAttribute("aria-busy")) return;
  const notice = $(".notice", form);
  form.setAttribute("aria-busy", "true");
  try {
    if (notice) notify(notice);
    await submit(form, event.submitter);
  } catch (error) {
    if (notice && form.checkVisibility()) notify(notice, error.message);
    else toast(error.message, "bad");
  } finally {
    form.removeAttribute("aria-busy");
  }
});

document.addEventListener("change", ({ target }) => {
  if (target.matches("[data-position]")) showPosition(target);
  if (target.matches("[data-submit]")) target.form.requestSubmit();
});

document.addEventListener("click", ({ target }) => {
  if (!target.dataset.line) return;
  const lines = $("textarea", target.parentElement);
  lines.value = `${lines.value.trim()}\n${target.dataset.line}`.trim();
  lines.focus();
});
