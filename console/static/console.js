// Every page works without this. It says when htmx may bring a page up to date, copies lines for the shell, and knows some keys.
const find = (what, of = document) => of.querySelector(what);
const all = what => [...document.querySelectorAll(what)];
const on = (name, act) => document.addEventListener(name, act);
const root = document.documentElement;
if (localStorage.theme) root.dataset.theme = localStorage.theme;

// What grows is read at its end.
const atEnd = pre => pre.scrollHeight - pre.scrollTop - pre.clientHeight < 30;
// What can have the focus, and what it is known by in the next page.
const stops = () => all("main :is(a, button, pre, .sh)");
const nameOf = stop => stop.getAttribute("href") ?? stop.dataset.key ?? (stop.id || stop.textContent);

// The page counts as outdated after this many seconds without an update.
const ageMax = 10;
let updated = Date.now();
// Why the latest update failed.
let failure = "";
let last = "";
let before = { scrolled: new Map() };
// The request of a button, and the number of such requests so far.
let action = null;
let actions = 0;

function restore() {
  for (const time of all("time.clock:not([title])")) {
    Object.assign(time, { title: time.textContent, textContent: new Date(time.dateTime).toLocaleString([], { timeZoneName: "short" }) });
  }
  for (const pre of all("pre[id]")) pre.scrollTop = before.scrolled.get(pre.id) ?? (pre.matches(".end") ? pre.scrollHeight : 0);
  all(".wide").forEach((table, nth) => { table.scrollLeft = before.left?.[nth] ?? 0; });
  // Copying takes a page that the browser trusts, as those of localhost.
  if (navigator.clipboard) for (const line of all(".sh")) Object.assign(line, { role: "button", tabIndex: 0, title: "Copy" });
  stops().find(stop => nameOf(stop) === before.focus)?.focus({ preventScroll: true });
}
restore();

const isRefresh = ctx => ctx.sourceElement.id === "again";
// An update would remove the selection. Inputs are preserved, so their text does not count.
const isSelecting = () => getSelection().type === "Range" && !document.activeElement?.matches("input");

function showNotices() {
  const late = find("#late");
  if (!late) return;
  const age = Math.round((Date.now() - updated) / 1000);
  const isOutdated = failure !== "" || age >= ageMax;
  root.classList.toggle("outdated", isOutdated);
  late.hidden = !isOutdated;
  late.textContent = `${failure || "The console has not answered yet."} The cluster's state is unknown. This page was updated ${age} s ago.`;
  find("#paused").hidden = !isSelecting();
}
setInterval(showNotices, 1000);
on("visibilitychange", () => find("#again")?.dispatchEvent(new Event("shown")));

// Returns the explanation in an error page.
function explanation({ text, response }) {
  const page = new DOMParser().parseFromString(text, "text/html");
  const [heading, command] = [find("h1", page)?.lastChild, find(".sh", page)].map(part => part?.textContent);
  return (heading ?? `The console answered with status ${response.status}.`) + (command ? ` Run "${command}".` : "");
}

// Keeps the text of each output that the reader has scrolled up in. Returns whether any new output is held back.
function holdOutput(fragment) {
  let isHeld = false;
  for (const pre of all("pre.end").filter(pre => !atEnd(pre))) {
    const next = find(`#${pre.id}`, fragment);
    if (!next || next.textContent === pre.textContent) continue;
    next.textContent = pre.textContent;
    find(`#${pre.id}-held`, fragment).hidden = false;
    isHeld = true;
  }
  return isHeld;
}

// An update must not overlap a button's request. It could find the job removed, and reload the job's page.
on("htmx:before:request", event => {
  const { ctx } = event.detail;
  if (!isRefresh(ctx)) {
    action = ctx;
    actions++;
    find("#unsent").hidden = true;
  } else if (document.hidden || action) {
    event.preventDefault();
  }
  ctx.actions = actions;
});
on("htmx:finally:request", ({ detail: { ctx } }) => {
  if (ctx === action) action = null;
  showNotices();
});
on("htmx:error", ({ detail: { ctx } }) => {
  if (!ctx) return;
  if (isRefresh(ctx)) {
    failure = "The console does not answer.";
    return;
  }
  const [button, command] = ["button", ".sh"].map(part => find(part, ctx.sourceElement).textContent);
  const textContent = `"${button}" got no answer from the console, and may not have taken effect. Try again, or run "${command}".`;
  Object.assign(find("#unsent"), { hidden: false, textContent });
});
on("htmx:before:swap", event => {
  const { ctx, tasks } = event.detail;
  const { status } = ctx.response;
  const main = tasks.find(task => task.type === "main");
  let isCurrent = true;
  if (isRefresh(ctx)) {
    if (ctx.actions !== actions) return event.preventDefault();
    const hasOtherUser = status === 200 && main && find("main", main.fragment)?.dataset.user !== find("main").dataset.user;
    // The job is gone, or the login has begun or ended.
    if (hasOtherUser || [401, 403, 404].includes(status)) {
      location.reload();
      return event.preventDefault();
    }
    if (status >= 400) {
      failure = explanation(ctx);
      return event.preventDefault();
    }
  } else if (status >= 400) {
    // The refusal is shown as a page, but the button's address accepts only POST and must stay out of the history.
    ctx.push = false;
  }
  [updated, failure] = [Date.now(), ""];
  if (isRefresh(ctx)) {
    if (ctx.text === last) return event.preventDefault();
    if (isSelecting()) {
      // Only the health in the header is updated.
      tasks.splice(tasks.indexOf(main), 1);
      isCurrent = false;
    } else {
      isCurrent = !holdOutput(main.fragment);
    }
  } else {
    root.classList.remove("outdated");
  }
  // htmx runs the scripts in a response and has no setting to prevent that.
  for (const { fragment } of tasks) for (const script of fragment.querySelectorAll("script")) script.remove();
  last = isCurrent ? ctx.text : "";
  before = {
    focus: stops().includes(document.activeElement) ? nameOf(document.activeElement) : undefined,
    scrolled: new Map(all("pre[id]").filter(pre => !(pre.matches(".end") && atEnd(pre))).map(pre => [pre.id, pre.scrollTop])),
    left: all(".wide").map(table => table.scrollLeft),
  };
});
on("htmx:after:swap", restore);

function copy(line) {
  if (!line) return;
  navigator.clipboard?.writeText(line.textContent).then(() => {
    line.classList.add("copied");
    setTimeout(() => line.classList.remove("copied"), 1200);
  });
}
on("click", ({ target }) => copy(target.closest(".sh")));

function move(by) {
  const names = all("main a.name");
  names[Math.max(0, names.indexOf(document.activeElement) + by)]?.focus();
}

function search() {
  const name = find("input[name=name]");
  name ? name.focus() : location.assign("/jobs#find");
}
if (location.hash === "#find") find("input[name=name]")?.focus();

function theme() {
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.theme = root.dataset.theme = isDark ? "light" : "dark";
}

const keys = {
  j: () => move(1),
  k: () => move(-1),
  "/": search,
  ":": search,
  f: search,
  y: () => copy(find(".sh:focus") ?? find(".sh")),
  t: theme,
  "?": () => find("#keys")?.showModal(),
};
on("keydown", event => {
  const { key, target } = event;
  if (key === "Escape" && target.matches("input")) return target.blur();
  if (event.ctrlKey || event.metaKey || event.altKey || event.repeat && !"jk".includes(key) || target.matches("input")) return;
  if (key === "Enter") return copy(target.closest(".sh"));
  const pressed = /^[1-5]$/.test(key) ? all("nav a")[key - 1] : all("button").find(button => button.dataset.key === key);
  if (!pressed && !keys[key]) return;
  event.preventDefault();
  pressed ? pressed.click() : keys[key]();
});
