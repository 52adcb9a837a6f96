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

let seen = Date.now();
let last = "";
let before = { scrolled: new Map() };

function restore() {
  for (const time of all("time.clock")) time.textContent = new Date(time.dateTime).toLocaleString([], { timeZoneName: "short" });
  for (const pre of all("pre.end")) pre.scrollTop = before.scrolled.get(pre.id) ?? pre.scrollHeight;
  all(".wide").forEach((table, nth) => { table.scrollLeft = before.left?.[nth] ?? 0; });
  // Copying takes a page that the browser trusts, as those of localhost.
  if (navigator.clipboard) for (const line of all(".sh")) Object.assign(line, { role: "button", tabIndex: 0, title: "Copy" });
  stops().find(stop => nameOf(stop) === before.focus)?.focus({ preventScroll: true });
}
restore();

// Who marks text or types keeps what he sees.
const isBusy = () => getSelection().type === "Range" || document.activeElement?.matches("input");
const isRefresh = ctx => ctx.sourceElement.id === "again";

on("htmx:before:request", event => {
  if (isRefresh(event.detail.ctx) && (document.hidden || isBusy())) event.preventDefault();
});
on("htmx:before:swap", event => {
  const { ctx, tasks } = event.detail;
  const { status } = ctx.response;
  if (isRefresh(ctx)) {
    // The job is gone, or the login has ended.
    if ([401, 403, 404].includes(status)) location.reload();
    // After an error, the page keeps its content and shows its age.
    if (status >= 400) return event.preventDefault();
    seen = Date.now();
    if (ctx.text === last || isBusy()) return event.preventDefault();
  } else if (status >= 400) {
    // The refusal is shown as a page, but the button's address accepts only POST and must stay out of the history.
    ctx.push = false;
  }
  // htmx runs the scripts in a response and has no setting to prevent that.
  for (const { fragment } of tasks) for (const script of fragment.querySelectorAll("script")) script.remove();
  last = ctx.text;
  before = {
    focus: stops().includes(document.activeElement) ? nameOf(document.activeElement) : undefined,
    scrolled: new Map(all("pre.end").filter(pre => !atEnd(pre)).map(pre => [pre.id, pre.scrollTop])),
    left: all(".wide").map(table => table.scrollLeft),
  };
});
on("htmx:after:swap", restore);

setInterval(() => {
  const late = find("#late");
  const age = Math.round((Date.now() - seen) / 1000);
  if (late && find("#again")) Object.assign(late, { hidden: age < 10, textContent: `updated ${age} s ago` });
}, 1000);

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
