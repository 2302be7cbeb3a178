// A redrive or purge: count what the search finds, ask, and act on just what was counted.
import { $, api, count } from "./common.js";
import { ask, toast } from "./dialogs.js";
import { visible } from "./formats.js";

const FILTERS = ["key", "header", "field", "text", "error", "error_text"];

/** Counts in steps while the question is open, and then lets it be confirmed. */
async function countAll(url, fields, { counted, confirm, consequence }, state) {
  const filters = FILTERS.filter((name) => fields[name]).map((name) => `${name} “${fields[name]}”`);
  const sooner = counted === "purged" && !filters.length ? "\nThe command quorumlog queue purge empties a queue at once, without counting." : "";
  let [page, scanned, unreadable] = [{ cursor: "0:0", more: true }, 0, 0];
  while (page.more) {
    page = await api("POST", url, { ...fields, limit: fields.limit && fields.limit - state.total, dry_run: true, cursor: page.cursor });
    if (state.answered) return;
    if (page[counted]) state.selections.push(page.selection);
    state.total += page[counted];
    scanned += page.scanned ?? 0;
    unreadable += page.unreadable ?? 0;
    $("#consequence").textContent = `${count(state.total)} found among ${count(scanned)}${sooner}`;
  }
  const inexact = state.selections.includes(null);
  if (inexact) state.selections = [null];
  const lines = [
    filters.length && `Only those with ${filters.join(" and ")}.`,
    unreadable && `Left out because their values could not be read: ${count(unreadable)}.`,
    ...(page.effects ?? []),
    state.total && consequence,
    state.total && fields.to && !fields.died_in && `They go to ${fields.to}.`,
    state.total && (inexact ? "Messages that arrive before you confirm are included." : "Messages that arrive from now on are left alone."),
  ];
  const question = confirm.replace("{count}", count(state.total)).replace("{s}", state.total === 1 ? "" : "s");
  $("#question").textContent = state.total ? visible(question) : "No message to act on";
  $("#consequence").textContent = visible(lines.filter(Boolean).join("\n"));
  $("#confirm .primary").hidden = !state.total;
}

/** Returns the result, or nothing if the user declines. */
export async function changeCounted(url, fields, texts) {
  const state = { total: 0, selections: [], answered: false };
  const answer = ask("Counting…", "").finally(() => (state.answered = true));
  $("#confirm .primary").hidden = true;
  try {
    await Promise.race([answer, countAll(url, fields, texts, state)]);
  } catch (error) {
    $("#confirm").close();
    throw error;
  }
  if (!(await answer)) return;
  let [done, notice] = [0];
  for (const selection of state.selections) {
    toast(`Working: ${count(done)} of ${count(state.total)}. Keep this page open.`, "warn");
    try {
      const result = await api("POST", url, selection ? { to: fields.to, died_in: fields.died_in, selection } : fields);
      done += result[texts.counted];
      notice = result.notice ?? notice;
    } catch (error) {
      $("#toast").replaceChildren();
      throw new Error(done ? `${error.message}\nDone before that: ${count(done)}` : error.message);
    }
  }
  const warnings = done < state.total ? [`Running or gone since the count: ${count(state.total - done)}`] : [];
  return { [texts.counted]: count(done), warnings, notice };
}
