// Keeps the dashboard current: fetches the same URL again, and patches what has changed.
// Nodes are reused, so the scroll position, open rows, focus and selection all survive.
"use strict";

const TIMEOUT_MS = 20_000;
const main = document.querySelector("main");
let timer;
let isUpdating = false;

/** Return the elements that have a data-key, by key. A repeated key is made unique. */
function indexByKey(root) {
  const elements = new Map();
  for (const element of root.querySelectorAll("[data-key]")) {
    while (elements.has(element.dataset.key)) element.dataset.key += "+";
    elements.set(element.dataset.key, element);
  }
  return elements;
}

/** Change a text, and move the ends of the selection along with their words. */
function patchText(node, text, selectionEnds) {
  if (node.data === text) return;
  for (const end of selectionEnds) {
    if (end.node === node && text.endsWith(node.data.slice(end.offset))) {
      end.offset += text.length - node.length;
    }
  }
  node.data = text;
}

function patchAttributes(element, fresh) {
  for (const name of new Set([...element.getAttributeNames(), ...fresh.getAttributeNames()])) {
    if (name === "open") continue; // The user decides what is open.
    const value = fresh.getAttribute(name);
    if (value === null) element.removeAttribute(name);
    else if (value !== element.getAttribute(name)) element.setAttribute(name, value);
  }
}

/** Make a node equal to `fresh`. Children are matched by key, or else by tag and order. */
function patch(node, fresh, keyed, selectionEnds) {
  if (node.nodeType !== Node.ELEMENT_NODE) {
    patchText(node, fresh.data, selectionEnds);
    return;
  }
  patchAttributes(node, fresh);
  const unkeyed = [...node.childNodes].filter((child) => !child.dataset?.key);
  const takeMatch = (wanted) => {
    if (wanted.dataset?.key) return keyed.get(wanted.dataset.key);
    const index = unkeyed.findIndex((child) => child.nodeName === wanted.nodeName);
    return index < 0 ? undefined : unkeyed.splice(index, 1)[0];
  };
  const children = [...fresh.childNodes].map((child) => takeMatch(child) ?? child.cloneNode());
  // Remove first, so that the remaining children need not move.
  for (const child of [...node.childNodes]) {
    if (!children.includes(child)) child.remove();
  }
  children.forEach((child, index) => {
    const occupant = node.childNodes[index] ?? null;
    if (child !== occupant) node.insertBefore(child, occupant);
    patch(child, fresh.childNodes[index], keyed, selectionEnds);
  });
}

function show(fresh) {
  const focused = document.activeElement;
  const selection = getSelection();
  const anchor = { node: selection.anchorNode, offset: selection.anchorOffset };
  const extent = { node: selection.focusNode, offset: selection.focusOffset };
  const hadSelection = !selection.isCollapsed;
  const openRows = [...main.querySelectorAll("details")].filter((row) => !closedAncestor(row));

  indexByKey(fresh);
  patch(main, fresh, indexByKey(main), [anchor, extent]);

  // An open row may have moved into a collapsed group.
  for (const row of openRows) {
    while (closedAncestor(row)) closedAncestor(row).open = true;
  }
  // A node that has moved has lost its focus and its selection.
  if (focused !== document.activeElement) focused?.focus({ preventScroll: true });
  if (hadSelection && anchor.node.isConnected && extent.node.isConnected) {
    selection.setBaseAndExtent(anchor.node, validOffset(anchor), extent.node, validOffset(extent));
  }
}

function closedAncestor(element) {
  return element.closest("details:not([open])");
}

function validOffset({ node, offset }) {
  return Math.min(offset, node.length ?? node.childNodes.length);
}

/** Replace the status line, which may no longer be true. The next good update restores it. */
function showFailure(reason, advice = "Retrying…") {
  document.title = `Status unknown: ${reason}`;
  main.querySelector("header").className = "serious stale";
  main.querySelector("h1").textContent = `${document.title}. ${advice}`;
}

async function fetchAndShow() {
  // fetch() rejects a URL that contains a password, as the page's own may.
  const url = location.origin + location.pathname + location.search;
  const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (response.status === 401) {
    showFailure("the password has changed", "Reload the page to log in again.");
    return;
  }
  if (!response.ok) {
    showFailure(`the update failed with HTTP ${response.status}`);
    return;
  }
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  const fresh = page.querySelector("main[data-refresh]");
  if (!fresh) {
    showFailure("the update returned a different page"); // For example, a proxy's login form.
  } else if (fresh.dataset.version !== main.dataset.version) {
    location.reload(); // After an upgrade, the markup needs its new style and script.
  } else {
    show(fresh);
    document.title = page.title;
  }
}

async function update() {
  if (isUpdating) return;
  isUpdating = true;
  await fetchAndShow().catch(() => showFailure("the watcher is not responding"));
  isUpdating = false;
  scheduleUpdate();
}

function scheduleUpdate() {
  clearTimeout(timer);
  timer = setTimeout(update, 1000 * main.dataset.refresh);
}

// Timers stop while a phone is locked.
document.addEventListener("visibilitychange", () => {
  if (!document.hidden) update();
});

main.addEventListener("click", ({ target }) => {
  if (!target.matches(".copy")) return;
  getSelection().selectAllChildren(target.previousElementSibling);
  // navigator.clipboard is not available over plain HTTP.
  if (document.execCommand("copy")) target.setAttribute("aria-label", "Copied");
});

// Changing the period in place keeps the open charts open.
main.addEventListener("click", (event) => {
  if (!event.target.matches("#history nav a") || event.ctrlKey || event.metaKey) return;
  if (isUpdating) return; // The update in progress would show the old period.
  event.preventDefault();
  history.replaceState(null, "", event.target.search);
  update();
});

document.documentElement.classList.add("live");
scheduleUpdate();
