export const $ = (selector, within = document) => within.querySelector(selector);

/** Strings among the children become text nodes: data is never parsed as HTML. */
export function element(tag, className, ...children) {
  const made = document.createElement(tag);
  if (className) made.className = className;
  made.append(...children);
  return made;
}

export const count = (number) => number.toLocaleString("en");

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export const isPressed = (button) => button?.getAttribute("aria-pressed") === "true";

export const isWatched = () => !document.hidden && !isPressed($("#pause"));

/** Shows a text in a notice, or hides the notice. */
export function notify(notice, text = "") {
  if (notice.textContent !== text) notice.textContent = text;
  notice.hidden = !text;
}

/** Where a path of the console is for the browser: a proxy may serve it below a path of its own. */
export const located = (path) => (path.startsWith("/") ? new URL(`..${path}`, import.meta.url).href : path);

export async function api(method, url, body) {
  const headers = { "Content-Type": "application/json", "X-Requested-With": "console" };
  let response, result;
  try {
    response = await fetch(located(url), { method, headers, body: JSON.stringify(body) });
    result = await response.json();
  } catch {
    throw new Error(`This node does not answer.${method === "GET" ? "" : " The change may or may not have been made."}`);
  }
  if (response.ok) return result;
  if (response.status === 401 && url !== "/api/session") location.reload();
  const { message, hint, current, effects, changes, confirmed } = result.error;
  throw Object.assign(new Error([message, hint].filter(Boolean).join("\n")), { current, effects, changes, confirmed });
}
