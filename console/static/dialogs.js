// Questions and short messages.
import { $, element } from "./common.js";
import { size, visible } from "./formats.js";

export const ASKED_AGAIN = "Nothing was done yet, because this has changed since you were asked.";

function table(changes) {
  const row = (tag, cells) => element("tr", "", ...cells.map((cell) => element(tag, "wrap", visible(cell))));
  const titles = Object.keys(changes[0]).map((name) => name[0].toUpperCase() + name.slice(1).replace(/_bytes$/, "").replaceAll("_", " "));
  const text = ([name, value]) => (name.endsWith("_bytes") && value !== null ? size(value) : (value ?? "–").toLocaleString("en"));
  const rows = changes.map((change) => row("td", Object.entries(change).map(text)));
  return element("table", "", element("thead", "", row("th", titles)), element("tbody", "", ...rows));
}

export function ask(question, consequence, changes = []) {
  const dialog = $("#confirm");
  $("#question").textContent = visible(question);
  $("#consequence").replaceChildren(...visible(consequence).split(/(?<=\n)/).map((line) => element("span", "", line)));
  $("#preview").replaceChildren(...(changes.length ? [table(changes)] : []));
  $(".primary", dialog).hidden = false;
  $(".primary", dialog).onclick = (event) => event.detail < 2; // a double click must not answer a repeated question
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => (dialog.onclose = () => resolve(dialog.returnValue === "yes")));
}

export function toast(text, tone) {
  const notice = element("p", `notice ${tone}`, text);
  $("#toast").replaceChildren(notice);
  setTimeout(() => notice.remove(), { bad: 20000, warn: 60000 }[tone] ?? 6000);
}

const toastOnNextPage = (text, tone) => sessionStorage.setItem("toast", JSON.stringify([text, tone]));

export const warnOnNextPage = (text) => toastOnNextPage(text, "warn");

/** A change may end the user's own session. Its confirmation then belongs on the login page. */
export function reloadWithToast() {
  const notice = $("#toast p");
  if (notice) toastOnNextPage(notice.textContent, notice.classList[1]);
  location.reload();
}

export function showEarlierToast() {
  const kept = sessionStorage.getItem("toast");
  sessionStorage.removeItem("toast");
  if (kept) toast(...JSON.parse(kept));
}
