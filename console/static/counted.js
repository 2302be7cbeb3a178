// Changes of many things: count or list them, ask, and act on just those, in steps.
import { $, api, count } from "./common.js";
import { ASKED_AGAIN, ask, toast } from "./dialogs.js";
import { visible } from "./formats.js";

const FILTERS = ["key", "header", "field", "text", "error", "error_text", "died_in"];
const LISTED_PER_STEP = 200;

/** Counts in steps while the question is open, and then lets it be confirmed. */
async function countAll(url, fields, { counted, confirm, consequence }, state) {
  const filters = FILTERS.filter((name) => fields[name]).map((name) => `${name} “${fields[name]}”`);
  const sooner = counted === "purged" && !filters.length ? "\nThe command quorumlog queue purge empties a queue at once, without counting." : "";
  const sums = { scanned: 0, unreadable: 0, running: 0, retrying: 0 };
  let page = { cursor: "0:0", more: true };
  while (page.more) {
    page = await api("POST", url, { ...fields, limit: fields.limit && fields.limit - state.total, dry_run: true, cursor: page.cursor });
    if (state.answered) return;
    // A transient queue has no offsets to select. Its purge is confirmed by number.
    if (page[counted]) state.requests.push(page.selection ? { to: fields.to, died_in: fields.died_in, selection: page.selection } : { ...fields, ...page.confirmed });
    state.total += page[counted];
    for (const name in sums) sums[name] += page[name] ?? page.staying?.[name] ?? 0;
    $("#consequence").textContent = `${count(state.total)} found among ${count(sums.scanned)}${sooner}`;
  }
  const lines = [
    filters.length && `Only those with ${filters.join(" and ")}.`,
    sums.unreadable && `Left out because their values could not be read: ${count(sums.unreadable)}.`,
    sums.running && `Left out because they are running: ${count(sums.running)}.`,
    sums.retrying && `Left out because they wait for a retry: ${count(sums.retrying)}. To drop those, use Remove in their rows, or quorumlog queue purge --retrying.`,
    ...(page.effects ?? []),
    state.total && consequence,
    state.total && fields.to && fields.to !== fields.died_in && `They go to ${fields.to}.`,
    state.total && page.selection && "Messages that arrive from now on are left alone.",
  ];
  const question = confirm.replace("{count}", count(state.total)).replace("{s}", state.total === 1 ? "" : "s");
  $("#question").textContent = state.total ? visible(question) : "No message to act on";
  $("#consequence").textContent = visible(lines.filter(Boolean).join("\n"));
  $("#confirm .primary").hidden = !state.total;
}

/** Sends the requests in turn, and shows the progress. Returns the sum of their results' `key`, and the last notice. */
async function sendInSteps(url, requests, key, total) {
  let done = 0;
  let notice;
  try {
    for (const request of requests) {
      toast(`Working: ${count(done)} of ${count(total)}. Keep this page open.`, "warn");
      const result = await api("POST", url, request);
      done += result[key];
      notice = result.notice ?? notice;
    }
  } catch (error) {
    throw done ? new Error(`${error.message}\nDone before that: ${count(done)}`) : error;
  } finally {
    $("#toast").replaceChildren();
  }
  return { done, notice };
}

/** A redrive or purge. Returns the result, or nothing if the user declines. */
export async function changeCounted(url, fields, texts) {
  const state = { total: 0, requests: [], answered: false };
  const answer = ask("Counting…", "").finally(() => (state.answered = true));
  $("#confirm .primary").hidden = true;
  try {
    await Promise.race([answer, countAll(url, fields, texts, state)]);
  } catch (error) {
    $("#confirm").close();
    throw error;
  }
  let isConfirmed = await answer;
  while (isConfirmed) {
    try {
      const { done, notice } = await sendInSteps(url, state.requests, texts.counted, state.total);
      if (!done) throw new Error("Nothing was changed: these messages are running, retrying or gone by now.");
      const warnings = done < state.total ? [`Running, retrying or gone since the count: ${count(state.total - done)}`] : [];
      return { [texts.counted]: count(done), warnings, notice };
    } catch (error) {
      if (!error.confirmed) throw error;
      state.requests = [{ ...fields, ...error.confirmed }];
      const question = texts.confirm.replace("{count}", "these").replace("{s}", "s");
      isConfirmed = await ask(question, [ASKED_AGAIN, ...error.effects, texts.consequence].join("\n"));
    }
  }
}

/** Acts on the `selection` of a preview. Returns the result, or nothing if none of them is as it was shown. */
export async function changeListed(url, { selection, confirm, ...fields }, key) {
  const requests = [];
  for (let first = 0; first < selection.length; first += LISTED_PER_STEP) requests.push({ ...fields, selection: selection.slice(first, first + LISTED_PER_STEP) });
  if (confirm) requests[0] = { ...fields, selection, confirm, first: LISTED_PER_STEP }; // the code is for all of them together
  const { done } = await sendInSteps(url, requests, key, selection.length);
  if (!done) return;
  const left = selection.length - done;
  return { count: count(done), s: done === 1 ? "" : "s", warnings: left ? [`Changed or gone since the preview, and left alone: ${count(left)}`] : [] };
}
