// Hides the actions that the node would refuse this user. auth/rights.py lists them, as "METHOD /path".
import { $ } from "./common.js";

function matches(pattern, request) {
  const wanted = pattern.split("/");
  const given = request.split("?")[0].split("/");
  return wanted.length === given.length && wanted.every((part, index) => part === "*" || part === given[index]);
}

/** `page` is this document, or a fresh copy of it. */
export function isRefused(request, page = document) {
  return JSON.parse($("#main", page)?.dataset.refused ?? "[]").some((pattern) => matches(pattern, request));
}

export function hideRefused(page) {
  for (const one of page.querySelectorAll("[data-api], [data-open]")) {
    const request = one.dataset.api ?? $("form", page.getElementById(one.dataset.open) ?? one)?.dataset.api;
    if (request && !one.closest("dialog") && isRefused(request, page)) one.hidden = true;
  }
}
