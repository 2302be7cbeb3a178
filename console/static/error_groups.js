// The dead letters that a search finds, counted by error.
import { $, api, count, element } from "./common.js";
import { visible } from "./formats.js";
import { action, tool } from "./record.js";

const FIRST_ROWS = 8;
const ROWS_MAX = 1000;
let current;

function groupRow({ error, died_in, amqp, count: size }, url) {
  const show = tool("Show", () => {
    for (const [name, value] of Object.entries({ error, died_in })) Object.assign($("#search").elements[name], { value, disabled: false });
    $("#search").requestSubmit();
  });
  const retry = action("Retry group", "", {
    api: `POST ${url}/redrive`,
    body: JSON.stringify({ error, died_in, ...(amqp && { to: died_in }) }),
    counted: "redriven",
    confirm: `Move {count} dead letter{s} to ${died_in}?`,
    consequence: "Their headers say that they died there.",
    done: "Dead letters redriven: {redriven}",
  });
  const cells = [["number", count(size)], ["name mono", visible(error)], ["name", visible(died_in)], ["", element("div", "buttons", show, retry)]];
  return element("tr", "", ...cells.map((cell) => element("td", ...cell)));
}

export function hideGroups() {
  current = undefined;
  if ($("#groups")) $("#groups").hidden = true;
}

/** Counts as far as one request goes. A button counts and shows the rest. */
export async function showGroups(url, query) {
  if (current) return;
  const groups = (current = new Map());
  const [status, button] = $("#groups .pager").children;
  let [page, total] = [{ cursor: "", more: true }, 0];
  const draw = (rows) => {
    const largest = [...groups.values()].sort((one, other) => other.count - one.count).slice(0, rows);
    const rest = total - largest.reduce((sum, one) => sum + one.count, 0);
    $("#groups tbody").replaceChildren(...largest.map((one) => groupRow(one, url)));
    status.textContent = `${count(total)} ${page.more ? "counted so far" : "in all"}${rest ? ` · ${count(rest)} with other errors` : ""}`;
    button.textContent = page.more ? "Count all" : "More groups";
    button.hidden = rows === ROWS_MAX || !(page.more || rest);
  };
  const load = async (rows) => {
    try {
      while (page.more && (rows === ROWS_MAX || !page.cursor)) {
        page = await api("GET", `${url}/errors?${new URLSearchParams({ ...query, cursor: page.cursor })}`);
        if (groups !== current) return;
        total += page.total;
        for (const one of page.groups) {
          const key = JSON.stringify([one.error, one.died_in, one.amqp]);
          groups.set(key, { ...one, count: one.count + (groups.get(key)?.count ?? 0) });
        }
        draw(rows);
      }
    } catch (error) {
      if (groups === current) [status.textContent, button.hidden] = [error.message, false];
    }
  };
  button.onclick = () => {
    draw(ROWS_MAX);
    load(ROWS_MAX);
  };
  draw(FIRST_ROWS);
  [$("#groups").hidden, button.hidden] = [false, true];
  await load(FIRST_ROWS);
}
