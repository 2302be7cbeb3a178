// Sends forms to the JSON API, as their data attributes say. In the texts, {name} stands for a field.
//   api                    method and URL
//   body                   fixed fields, as JSON
//   confirm, consequence   ask first
//   preview                make a dry run first. The question can name its result's fields, and shows its `effects`
//                          (sentences) and `changes` (rows). Its `confirmed` fields are added to the real request.
//   searched               add the page's search, as it is typed
//   expected               it is an edit: send these values, which the user has seen, and only the changed inputs.
//                          An input with data-identity says what is edited: it is always sent, and cannot be changed.
//   keep                   a dialog that opens with what was last sent
//   counted                the result's key for a number of messages: count those of the search first, as {count}
//   listed                 the result's key for a number of things: act on those that the preview lists, in steps
//   done                   what to say afterwards
//   then                   or where to go; empty reloads
import { $, api, located, notify } from "./common.js";
import { changeCounted, changeListed } from "./counted.js";
import { ASKED_AGAIN, ask, toast, warnOnNextPage } from "./dialogs.js";
import { isJson } from "./formats.js";
import { withLabels } from "./labels.js";

const fill = (text, fields) => text.replace(/\{(\w+)\}/g, (whole, name) => fields[name] ?? whole);

/** Enables the input that belongs to the chosen kind of position. */
export function showPosition(select) {
  for (const kind of ["offset", "time"]) select.form.elements[select.dataset.position + kind].disabled = select.value !== kind;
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

function fillIn(form, values) {
  form.reset();
  for (const input of form.elements) {
    const value = values[input.name];
    if (value !== undefined) input.value = input.matches("[data-table]") ? Object.entries(value).map(tableLine).join("\n") : value;
    if (input.matches("[data-position]")) showPosition(input);
    input.shown = input.value;
  }
}

/** The opener's `api` and `title` replace the dialog's own. It gives values to `fill` in or to `edit`, or a URL to `load` them for an edit. */
async function prepare(form, opener) {
  form.own ??= { ...form.dataset, title: $("h2", form).textContent };
  const edited = opener.load ? JSON.stringify(await api("GET", opener.load)) : opener.edit;
  form.dataset.api = opener.api ?? form.own.api;
  form.dataset.expected = edited ?? form.own.expected ?? "";
  $("h2", form).textContent = opener.title ?? form.own.title;
  for (const input of form.querySelectorAll("[data-identity]")) input.toggleAttribute("inert", Boolean(edited));
  if (opener.fill || form.dataset.keep === undefined) fillIn(form, { ...JSON.parse(edited ?? "{}"), ...JSON.parse(opener.fill ?? "{}") });
}

export async function openDialog(opener) {
  const form = $(`#${opener.open} form`);
  const dialog = form.parentElement;
  const purpose = JSON.stringify(opener);
  try {
    if (form.draftFor !== purpose) await prepare(form, opener);
  } catch (error) {
    return toast(error.message, "bad");
  }
  form.draftFor = undefined;
  dialog.oncancel = () => (form.draftFor = purpose); // a slip onto Escape keeps what was typed
  notify($(".notice", form));
  dialog.showModal();
  foresee(form);
}

/** Shows the `effects` of a dry run in the form's element with data-foreseen, which names the input that they depend on. */
async function foresee(form) {
  const place = $("[data-foreseen]", form);
  if (!place) return;
  const { foreseen } = place.dataset;
  const given = () => form.elements[foreseen]?.value;
  const value = given();
  notify(place);
  const { effects, message } = await api(...form.dataset.api.split(" "), { [foreseen]: value, dry_run: true }).catch((error) => error);
  if (value === given()) notify(place, effects?.join("\n") ?? `The effects are not known: ${message}`);
}

const isChanged = (input) => Boolean(input.name) && input.value !== (input.shown ?? input.defaultValue);

export function fieldsOf(form, submitter) {
  const { repeated, ...given } = Object.fromEntries(new FormData(form, submitter));
  for (const { name, value: kind, dataset } of form.querySelectorAll("[data-position]")) {
    const typedIn = given[dataset.position + kind];
    delete given[dataset.position + kind];
    if (typedIn) given[name] = kind === "time" ? `@${new Date(typedIn).toISOString()}` : typedIn;
  }
  if (repeated !== undefined && repeated !== given.password) throw new Error("The two passwords differ.");
  const fields = JSON.parse(form.dataset.body ?? "{}");
  const { expected } = form.dataset;
  if (expected) fields.expected = JSON.parse(expected);
  for (const [name, value] of Object.entries(given)) {
    const [object, key] = name.split(":");
    const input = $(`[name="${name}"]`, form);
    if (expected && !isChanged(input) && !input.matches("[data-identity]")) continue;
    if (key) (fields[object] ??= {})[key] = value.trim();
    else if (input.type === "checkbox") fields[name] = true;
    else if (input.matches("[data-table]")) fields[name] = Object.fromEntries(parsePairs(value).map((pair) => [pair.name, typed(pair.value)]));
    else if (name === "headers") fields.headers = parsePairs(value);
    else if (value || expected || name === "value") fields[name] = value;
  }
  return fields;
}

/** The search as typed. A field that was cleared but still narrows the shown list narrows the change too. */
const searched = () => ($("#search") ? { ...$("#search").applied, ...fieldsOf($("#search")) } : {});

const GONE = "Nothing was changed: it is gone already.";

/** Asks again for as long as more would go than the user has seen. Returns the result, or nothing if the user declines. */
async function send(form, submitter) {
  const { confirm, consequence, preview, counted, listed } = form.dataset;
  const [method, url] = form.dataset.api.split(" ");
  const fields = { ...fieldsOf(form, submitter), ...("searched" in form.dataset && searched()) };
  if (fields.expected && ![...form.elements].some(isChanged)) throw new Error("Nothing was changed.");
  if (counted) return changeCounted(url, { ...searched(), ...fields }, form.dataset);
  const dryRun = (outgrown) => api(method, url, { ...fields, confirm: outgrown, dry_run: true });
  let plan = preview === undefined ? {} : await dryRun();
  for (let isRepeat = false; ; isRepeat = true) {
    if (plan.found === false) throw new Error(GONE);
    const question = confirm ? fill(confirm, { ...plan, ...fields }) : "Nothing was changed yet. Destroy this too?";
    const explanation = [isRepeat && confirm && ASKED_AGAIN, ...(plan.effects ?? []), consequence].filter(Boolean).join("\n");
    if ((confirm || isRepeat) && !(await ask(question, explanation, plan.changes))) return;
    // A reset applies the offsets that were shown, even if the log has grown since.
    const request = { ...fields, offsets: plan.offsets, ...plan.confirmed };
    try {
      const result = await (listed ? changeListed(url, request, listed) : api(method, url, request));
      if (result) return result;
    } catch (error) {
      if (!error.confirmed) throw error;
      if (preview === undefined) plan = error;
    }
    if (preview !== undefined) plan = await dryRun(request.confirm);
  }
}

async function submit(form, submitter) {
  const { done, then } = form.dataset;
  const result = await send(form, submitter);
  if (!result) return;
  if (!form.dataset.counted && result.purged === 0) throw new Error("This message is running or gone.");
  if (form.dataset.api.startsWith("DELETE") && (result.deleted ?? result.changed) === false) throw new Error(GONE);
  const warnings = [...(result.warnings ?? []), result.notice].filter(Boolean);
  if (then !== undefined && warnings.length) warnOnNextPage(warnings.join("\n"));
  if (then === "") return location.reload();
  if (then) return location.assign(located(fill(then, result)));
  form.closest("dialog")?.close();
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
    // The message tells the user the current values, so saving again replaces those knowingly.
    if (error.current && form.dataset.expected) form.dataset.expected = JSON.stringify({ ...JSON.parse(form.dataset.expected), ...error.current });
    if (notice && form.checkVisibility()) notify(notice, withLabels(error.message, form));
    else toast(withLabels(error.message, form), "bad");
  } finally {
    form.removeAttribute("aria-busy");
  }
});

document.addEventListener("change", ({ target }) => {
  if (target.matches("[data-position]")) showPosition(target);
  if (target.form && $("[data-foreseen]", target.form)?.dataset.foreseen === target.name) foresee(target.form);
  if (target.matches("[data-submit]")) target.form.requestSubmit();
});

document.addEventListener("click", ({ target }) => {
  if (!target.dataset.line) return;
  const lines = $("textarea", target.parentElement);
  lines.value = `${lines.value.trim()}\n${target.dataset.line}`.trim();
  lines.focus();
});
