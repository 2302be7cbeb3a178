// Refreshes the element #live, and says so when it is not up to date.
import { $, isWatched, notify, sleep } from "./common.js";
import { reloadWithToast } from "./dialogs.js";
import { localTime } from "./formats.js";
import { hideRefused } from "./rights.js";

const REFRESH_MS = 2000;
const OLD_MS = 12000;

/** When the cluster gave what the page shows. */
let answeredAt;
/** Why the latest refresh has failed, if it has. */
let failure;

/** Changes only what differs, so that focus and selected text survive. */
function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.cloneNode().isEqualNode(fresh.cloneNode()) && old.childNodes.length === fresh.childNodes.length) {
    [...fresh.childNodes].forEach((child, index) => patch(old.childNodes[index], child));
  } else {
    old.replaceWith(fresh);
  }
}

/** Adds the reader's own time to each <time>, unless that is the same. */
function addLocalTimes(page) {
  for (const time of page.querySelectorAll("time")) {
    const local = localTime(Date.parse(time.dateTime)).slice(0, 19);
    time.textContent = local === time.dateTime.slice(0, 19).replace("T", " ") ? "" : `${local} your time`;
  }
}

function noteAnswer(page) {
  answeredAt = Date.now() - $("#unknown", page).dataset.ageMs;
  addLocalTimes(page);
}

function showAge() {
  const ms = Date.now() - answeredAt;
  const age = ms < 120000 ? `${Math.round(ms / 1000)} s` : `${Math.round(ms / 60000)} min`;
  const isFailedPage = $("#live").matches("[data-failed]");
  const isLate = ms >= OLD_MS && !$("#live").matches("[data-still]") && isWatched() && !$("dialog[open]");
  const reason = failure ?? (isLate && "the cluster is slow to answer");
  notify($("#stale"), reason && !isFailedPage ? `Not up to date, retrying: ${reason}. This is how it was ${age} ago.` : "");
  $("#main").classList.toggle("outdated", !$("#stale").hidden);
  $("#age span").textContent = `This is how it was ${age} ago.`;
  $("#age").hidden = ms < OLD_MS || isFailedPage || !$("#stale").hidden;
}

async function refresh() {
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(30000) });
    if (response.status === 401 || (response.ok && $("[data-failed]"))) return reloadWithToast();
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    hideRefused(page);
    failure = response.ok ? undefined : $("#failure", page).textContent;
    if (response.ok) {
      noteAnswer(page);
      $("#unknown").dataset.ageMs = $("#unknown", page).dataset.ageMs;
      for (const id of ["#unknown", "#live"]) patch($(id), $(id, page));
    }
  } catch {
    failure = "this node does not answer; every other node's console shows the same cluster";
  }
  showAge();
}

export async function keepFresh() {
  noteAnswer(document);
  setInterval(showAge, 1000);
  $("#age button").onclick = refresh;
  document.addEventListener("changed", refresh);
  if ($("#live").matches("[data-still]")) return;
  for (let wait = REFRESH_MS; ; ) {
    await sleep(wait);
    const began = performance.now();
    if (isWatched() && !$("dialog[open]")) await refresh();
    wait = Math.min(5 * REFRESH_MS, Math.max(REFRESH_MS, 4 * (performance.now() - began)));
  }
}
