// Loads pages into the document and keeps the current one up to date.

const slowMillis = 4000; // a refresh that takes longer marks the page as stale
const retryMillis = 1000;
const labels = { live: "Live", late: "May be stale", paused: "Paused", selected: "Paused for selection", stale: "Stale", snapshot: "Refresh" };
export const stoppedMessage = "The console is not running. Start trivet ui again and open its link.";

const main = document.getElementById("main");
const banner = document.getElementById("stale");
const failure = document.getElementById("failure"); // why the page cannot be updated
const reasons = document.getElementById("reasons"); // why its facts may be stale even so
const indicator = document.getElementById("live");

let shown = new URL(location.href); // the address of the content
let etag = "";
let updated = new Date();
let paused = false;
let pressed = false; // rows must not move between the two halves of a click
let pending; // the AbortController of the request in flight
let timer;

const interval = () => Number(main.dataset.refresh);

function hasSelection() {
  const selection = getSelection();
  return !selection.isCollapsed && selection.containsNode(main, true);
}

function currentState() {
  if (failure.textContent) return "stale";
  if (interval() <= 0) return "snapshot";
  if (paused) return "paused";
  if (hasSelection()) return "selected";
  return reasons.textContent ? "late" : "live";
}

function showState() {
  banner.hidden = !failure.textContent && !reasons.textContent;
  const state = currentState();
  if (document.body.dataset.state === state) return;
  document.body.dataset.state = state;
  indicator.textContent = labels[state];
}

function markStale(cause) {
  const text = `Showing data from ${updated.toLocaleTimeString()}. ${cause}`;
  if (failure.textContent !== text) failure.textContent = text; // screen readers announce every change
  showState();
}

// Fields with input that has not been submitted.
const edited = new WeakSet();
document.addEventListener("input", (event) => edited.add(event.target), true);

// releaseFields lets the server set the fields of a form again.
export function releaseFields(form) {
  for (const field of form.elements) edited.delete(field);
}

// merge updates the content in place. If keep is set, the user's changes survive.
function merge(target, source, keep) {
  const isKept = (node) =>
    edited.has(node) || node.matches?.("[data-static], :is(input, textarea, select):focus") || (node.type === "radio" && [...(node.form?.elements ?? [])].some((field) => edited.has(field)));
  Idiomorph.morph(target, [...source.childNodes], {
    morphStyle: "innerHTML",
    callbacks: {
      beforeNodeMorphed(old, next) {
        if (keep && old.id === next.id && old.name === next.name && isKept(old)) return false;
        edited.delete(old);
        // Matching siblings takes quadratic time, and a colored body has thousands.
        if (old.nodeName === "PRE") {
          if (old.isEqualNode(next)) return false;
          old.replaceChildren();
        }
        return true;
      },
      // The browser sets style when the user resizes a text area.
      beforeAttributeUpdated: (name) => name !== "style" && !(keep && name === "open"),
    },
  });
}

// pinAddress shows the address that the server has given the content.
function pinAddress() {
  shown = new URL(main.dataset.address + location.hash, location.href);
  if (shown.href !== location.href) history.replaceState(history.state, "", shown);
}

function render(page, keep) {
  const next = page.getElementById("main");
  document.title = page.title;
  Object.assign(main.dataset, next.dataset);
  pinAddress();
  merge(reasons, page.getElementById("reasons"), false);
  main.toggleAttribute("data-failed", next.hasAttribute("data-failed"));
  merge(document.getElementById("nav"), page.getElementById("nav"), false);
  merge(main, next, keep);
  document.dispatchEvent(new Event("console:render"));
}

// load requests a page, in place of any request in flight, and passes it to show. The page
// is null if it has not changed. show reports whether the content is now current.
async function load(url, headers, show) {
  clearTimeout(timer);
  pending?.abort();
  const request = (pending = new AbortController());
  try {
    const response = await fetch(url, { headers, signal: request.signal });
    const text = await response.text();
    const page = response.status === 304 ? null : new DOMParser().parseFromString(text, "text/html");
    if (response.status === 401) {
      markStale("The session has ended. Open the new link from the terminal.");
    } else if (page && !page.getElementById("main")) {
      markStale(`The console answered with status ${response.status}.`);
    } else if (show(response, page)) {
      etag = response.headers.get("ETag");
      updated = new Date();
      failure.textContent = "";
    }
  } catch (error) {
    if (request.signal.aborted) return;
    console.debug(error);
    markStale(stoppedMessage);
  }
  pending = null;
  main.removeAttribute("aria-busy");
  schedule();
}

// refresh reloads the current page. Unless forced, it yields to a selection or a click.
export async function refresh(force = true) {
  if (main.hasAttribute("aria-busy")) return; // a navigation is under way
  const slow = setTimeout(() => banner.hidden && markStale("Waiting for an answer."), slowMillis);
  await load(main.dataset.source, { "Trivet-Refresh": "true", ...(etag && { "If-None-Match": etag }) }, (response, page) => {
    if (response.status === 503 && !main.hasAttribute("data-failed")) {
      markStale(`Retrying: ${page.querySelector("[data-problem] .message").textContent}`);
      return false;
    }
    if (!force && isHeld()) return false;
    if (page) render(page, true);
    return true;
  });
  clearTimeout(slow);
}

// navigate shows another URL. Options: replace overwrites the history entry, keep preserves
// edited fields, and scroll is the position to restore.
export function navigate(url, { replace = false, keep = false, scroll } = {}) {
  main.setAttribute("aria-busy", "true");
  return load(url, {}, (_, page) => {
    const target = new URL(page.getElementById("main").dataset.address, location.href);
    target.hash = new URL(url, location.href).hash;
    history.replaceState({ scroll: scrollY }, "");
    history[replace || target.href === location.href ? "replaceState" : "pushState"](null, "", target);
    const moved = target.pathname !== shown.pathname;
    const turned = target.searchParams.get("page") !== shown.searchParams.get("page");
    const focused = document.activeElement;
    const link = focused.href;
    render(page, keep && !moved);
    // A list beside its detail stays where it is.
    const stayed = link && main.contains(focused) && focused.href === link;
    if (moved && !stayed) {
      paused = false;
      getSelection().removeAllRanges();
      main.focus({ preventScroll: true });
    }
    if (scroll !== undefined || turned || (moved && !stayed)) scrollTo(0, scroll ?? 0);
    if (target.hash) document.getElementById(target.hash.slice(1))?.scrollIntoView();
    return true;
  });
}

const isHeld = () => paused || pressed || document.hidden || hasSelection() || document.getElementById("confirm").open;

function poll() {
  if (pending || interval() <= 0) return;
  if (isHeld()) schedule();
  else refresh(false);
}

function schedule() {
  showState();
  clearTimeout(timer);
  timer = setTimeout(poll, failure.textContent ? retryMillis : interval());
}

indicator.addEventListener("click", () => {
  paused = ["live", "late"].includes(currentState());
  getSelection().removeAllRanges();
  showState();
  if (!paused) refresh();
});
addEventListener("popstate", (event) => {
  if (location.pathname + location.search === shown.pathname + shown.search) return;
  navigate(location.href, { replace: true, scroll: event.state?.scroll ?? 0 });
});
for (const type of ["pointerdown", "pointerup", "pointermove", "pointercancel"]) {
  addEventListener(type, (event) => (pressed = event.buttons === 1));
}
document.addEventListener("selectionchange", showState);
document.addEventListener("visibilitychange", poll);
pinAddress();
schedule();
