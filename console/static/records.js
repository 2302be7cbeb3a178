// The list of records of a topic or queue, or of delayed messages: search, paging, live tail and download.
import { $, api, count, element, isPressed, isWatched, located, notify, sleep } from "./common.js";
import { hideGroups, showGroups } from "./error_groups.js";
import { localTime, quoted } from "./formats.js";
import { fieldsOf, showPosition } from "./forms.js";
import { withLabels } from "./labels.js";
import { row, tool } from "./record.js";

const PREVIEW_BYTES = 200;
const PAGE_ROWS = 50;
const ROWS_MAX = 500;
const EMPTY_LIST_MS = 2000;
const TAIL_MS = 1000;
const TAIL_MS_PER_PARTITION = 5;

const { url, kind, cleanup } = $("#records")?.dataset ?? {};
const form = $("#search");
const base = url?.replace(/\/\w+$/, "");
const get = (from, query) => api("GET", `${from}?${new URLSearchParams(query)}`);
const holderOf = (record) => (record.queue ? `/api/queues/${encodeURIComponent(record.queue)}` : base);
const idOf = (record) => `${record.topic} ${placeOf(record)}`;
const rowOf = (record) => row(record, holderOf(record), whole);
const placeOf = (record) => record.cursor ?? `${record.partition}:${record.offset}`;
const fromScratch = () => ({ similarKeys: new Set(), cursor: "", older: new Map(), scanned: 0, skipped: 0, dropped: 0, unreadable: 0 });
const shown = () => Array.from($("#rows").children, (one) => one.record);
let search;
/** Whether the shown records are of an earlier topic of the same name, whose offsets now hold other records. */
const isRecreated = (topicId) => Boolean(topicId && search.topicId && topicId !== search.topicId);

async function whole(record) {
  if (!record.truncated) return record;
  const from = record.handle ? `/api/topics/${encodeURIComponent(record.topic)}/delayed` : `${holderOf(record)}/records`;
  const { records, topic_id } = await get(from, { cursor: placeOf(record), limit: 1, ...(kind === "topic" && { partition: record.partition }) });
  if (!records.length || isRecreated(topic_id) || placeOf(records[0]) !== placeOf(record)) throw new Error("This message is gone.");
  return records[0];
}

function showProgress(isSearching = false) {
  const { length } = $("#rows").children;
  const isFiltered = Object.keys(search.query).some((name) => !["from", "until", "partition"].includes(name));
  $("#no-records").hidden = length > 0 || !search.isFinished;
  $("#download").hidden = !length;
  $("#stop").hidden = !isSearching;
  $("#older").hidden = isSearching || !search.older.size;
  $("#more").hidden = isSearching || !search.hasMore;
  const unfinished = length ? `more may ${isFiltered ? "match" : "follow"}` : "the search has not finished";
  const parts = [
    `${count(length)} shown`,
    search.dropped && `${count(search.dropped)} earlier ones no longer shown`,
    search.scanned && `${count(search.scanned)} read`,
    search.skipped && `the live tail skipped ${count(search.skipped)} offsets`,
    isSearching ? "still searching…" : !search.isFinished && unfinished,
    length && kind !== "topic" && `as of ${localTime(search.firstRowMs).slice(11, -4)}`,
  ];
  $("#progress").textContent = parts.filter(Boolean).join(" · ");
}

/** Says what the search may have missed. */
function showGap(name, text) {
  search.gaps[name] = text;
  notify($("#gaps"), Object.values(search.gaps).join("\n"));
}

function forgetEarlierTopic() {
  $("#rows").replaceChildren();
  Object.assign(search, fromScratch());
  showGap("topic", "The topic was deleted and created again. These are the records of the new one.");
}

function show(result, older) {
  search.topicId = result.topic_id;
  const rows = $("#rows");
  const onTop = search.query.from === "newest" && !older && search.cursor; // the first page follows a key's latest record
  const known = new Set(shown().map(idOf));
  if (!known.size) search.firstRowMs = Date.now();
  if (onTop && result.records.length) for (const mark of rows.querySelectorAll(".latest")) mark.remove();
  rows[onTop ? "prepend" : "append"](...result.records.filter((one) => !known.has(idOf(one))).map(rowOf));
  if (result.records.some((one) => one.state !== "dead" && one.dead)) {
    form.elements.error_text.disabled = false;
    showGroups(base, search.query);
  }
  if (older || !search.cursor) search.older = new Map(result.older ? result.older.split(",").map((one) => one.split(":")) : []);
  else search.skipped += result.skipped ?? 0;
  while (rows.children.length > ROWS_MAX) {
    const { record } = rows.removeChild(onTop ? rows.lastChild : rows.firstChild);
    if (onTop) search.older.set(String(record.partition), record.offset + 1);
    else search.dropped += 1;
  }
  if (!older) search.cursor = result.cursor;
  search.scanned += result.scanned ?? 0;
  search.unreadable += result.unreadable ?? 0;
  if (result.unreadable) showGap("values", `Values that this search could not read: ${count(search.unreadable)} (${result.unreadable_cause})`);
  for (const part of result.left_out ?? []) showGap(part, `Not searched: ${part}`);
  for (const key of result.similar_keys ?? []) search.similarKeys.add(key);
  search.hasMore = result.more;
}

/** A key matches byte for byte, because a purge obeys the search. Its spaces and accents are easily typed otherwise. */
function offerSimilarKeys() {
  const keys = [...search.similarKeys];
  const searchFor = (key) => {
    form.elements.key.value = key;
    form.requestSubmit();
  };
  if (keys.length === 1 && search.isFinished && !shown().length && !search.isRespelled) {
    searchFor(keys[0]);
    search.isRespelled = true;
    showGap("key", `No key is written exactly as you typed it. These have the key ${quoted(keys[0])}, which differs in spaces or in how accents are stored.`);
  } else if (keys.length && !search.isRespelled) {
    const buttons = element("span", "buttons", ...keys.map((key) => tool(quoted(key), () => searchFor(key))));
    $("#similar").replaceChildren("Other keys differ from this one only in spaces or in how accents are stored:", buttons);
    $("#similar").hidden = false;
  }
}

/** Adds a page of matches. One request reads only so much, so a search for something rare takes many. */
async function load(older = false) {
  const own = search;
  if (own.busy) return;
  Object.assign(own, { busy: true, stopped: false });
  const isNewest = own.query.from === "newest";
  let isTail = isNewest && !older && own.cursor;
  try {
    for (let wanted = PAGE_ROWS, goesOn = true; goesOn; older = isNewest) {
      const place = older ? { before: Array.from(own.older, (one) => one.join(":")).join() } : { cursor: own.cursor };
      const result = await get(own.url, { ...own.query, ...place, truncate: PREVIEW_BYTES });
      if (own !== search) return;
      notify($("#records > .notice"));
      if (isRecreated(result.topic_id)) {
        isTail = false;
        if (older) restart(); // a page back has no cursor, so the node has used the offsets of the earlier topic
        forgetEarlierTopic();
        if (older) return;
      }
      show(result, older);
      wanted -= result.records.length;
      if (!isTail) own.isFinished = isNewest ? !own.older.size : !result.more;
      goesOn = !isTail && !own.isFinished && result.bound_reached && wanted > 0 && !own.stopped;
      showProgress(goesOn);
    }
    if (!isTail) offerSimilarKeys();
  } catch (error) {
    if (own !== search) return;
    notify($("#records > .notice"), withLabels(error.message, form));
    showProgress();
  } finally {
    own.busy = false;
  }
}

/** The index of a compacted topic finds a key beyond the search limit. */
async function showLatest() {
  const own = search;
  const { from, ...query } = own.query;
  if (!query.key || query.until || from !== "newest" || !cleanup.includes("compact")) return;
  const { records = [], message } = await get(`${base}/latest`, { ...query, truncate: PREVIEW_BYTES }).catch((error) => error);
  if (own !== search) return;
  if (message) showGap("latest", `The key's latest record could not be looked up: ${message}`);
  if (!records.length) return;
  for (const one of [...$("#rows").children]) if (records.map(idOf).includes(idOf(one.record))) one.remove();
  $("#rows").prepend(...records.map((one) => rowOf({ ...one, latest: true })));
  showProgress(!$("#stop").hidden);
}

function restart(cursor = "") {
  const query = (form.applied = fieldsOf(form));
  const everywhere = kind === "queue" && Object.keys(query).length && !query.error && !query.error_text && !query.died_in && !query.state && !cursor;
  hideGroups();
  search = { query, url: everywhere ? `${base}/search` : url, gaps: {}, ...fromScratch(), cursor };
  $("#download").href = located(`${search.url}?${new URLSearchParams({ ...query, download: "jsonl" })}`);
  $("#rows").replaceChildren();
  for (const id of ["#gaps", "#similar", "#no-records", "#more", "#older", "#stop", "#download"]) $(id).hidden = true;
  $("#progress").textContent = "Loading…";
  load();
  if (kind === "topic") showLatest();
}

function onChanged({ detail: source }) {
  const removed = source.closest("#rows details");
  if (!removed) return kind === "topic" ? load() : restart();
  removed.remove();
  if ($("#groups")?.hidden === false) {
    hideGroups();
    showGroups(base, search.query);
  }
  showProgress();
}

/** An empty list waits for messages. One with messages holds still, so that they can be read. */
async function watchEmpty() {
  for (;;) {
    await sleep(EMPTY_LIST_MS);
    if (isWatched() && !shown().length && Object.keys(search.query).every((name) => name === "died_in")) {
      search.cursor = "";
      await load();
    }
  }
}

async function tail() {
  for (;;) {
    // Each poll costs the nodes time for every partition.
    await sleep(Math.max(TAIL_MS, TAIL_MS_PER_PARTITION * search.cursor.split(",").length));
    if (isPressed($("#tail")) && isWatched()) await load();
  }
}

export function showRecords() {
  $("#more").onclick = () => load();
  $("#older").onclick = () => {
    $("#tail").setAttribute("aria-pressed", false);
    load(true);
  };
  $("#stop").onclick = () => (search.stopped = true);
  document.addEventListener("changed", onChanged);
  // The search is kept in the address, so that it can be shared.
  const query = new URLSearchParams(location.search);
  for (const input of form.elements) if (query.has(input.name) && !input.readOnly) input.value = query.get(input.name);
  if (kind === "queue") {
    for (const input of [form.elements.error, form.elements.died_in]) input.disabled = !input.value;
    form.elements.error_text.disabled = !query.get("error_text") && query.get("tab") !== "dead";
  }
  form.querySelectorAll("[data-position]").forEach(showPosition);
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const fields = [["vhost", query.get("vhost")], ["tab", query.get("tab")], ...new FormData(form)];
    history.replaceState(null, "", `?${new URLSearchParams(fields.filter(([, value]) => value))}`);
    restart();
  });
  restart(query.get("cursor") ?? "");
  return kind === "topic" ? tail() : watchEmpty();
}
