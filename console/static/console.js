// The entry point, and the buttons and keys that all pages share.
import { $, element, isPressed } from "./common.js";
import { showEarlierToast } from "./dialogs.js";
import { openDialog } from "./forms.js";
import { withLabels } from "./labels.js";
import { keepFresh } from "./live.js";
import { showRecords } from "./records.js";
import { hideRefused } from "./rights.js";

function switchTheme() {
  const { dataset } = document.documentElement;
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const next = (dataset.theme || system) === "dark" ? "light" : "dark";
  dataset.theme = next === system ? "" : next;
  localStorage.setItem("theme", dataset.theme);
}

document.addEventListener("click", ({ target }) => {
  const button = target.closest("button");
  if (button?.dataset.open) openDialog(button.dataset);
  if (button?.matches("[data-close]")) button.closest("dialog").close();
  if (button?.matches("#pause, #tail")) button.setAttribute("aria-pressed", !isPressed(button));
  if (button?.matches("#menu")) button.ariaExpanded = button.ariaExpanded !== "true";
  if (button?.matches("#theme")) switchTheme();
});

/** Tries a search before it leaves the page, so that a mistake is shown below what was typed. */
async function searchList(event) {
  event.preventDefault();
  const form = event.target;
  const url = `?${new URLSearchParams(new FormData(form))}`;
  const response = await fetch(url).catch(() => undefined);
  if (response?.status !== 400) return location.assign(url);
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  const message = [$("#failure", page), $("#failure + p", page)].map((one) => one.textContent).filter(Boolean).join("\n");
  const notice = Object.assign(element("p", "notice bad", withLabels(message, form)), { id: "refused-search", role: "alert" });
  $("#refused-search")?.remove();
  form.after(notice);
}

document.addEventListener("keydown", (event) => {
  if (event.key === "/" && !event.target.matches("input, textarea, select") && $("[type=search]")) {
    event.preventDefault();
    $("[type=search]").focus();
  }
});

hideRefused(document);
showEarlierToast();
if ($("#live")) keepFresh();
if ($("#records")) showRecords();
else $("#search")?.addEventListener("submit", searchList);
