"use strict";
/* The script that both pages share. server.py puts it before each page's own, which defines:
   D, the latest answer of each endpoint; S, the state of the page; TERMS, QUESTIONS and SOURCE, its texts;
   EVERY, the seconds between two reads of each endpoint; readMore(), for reads that depend on those;
   SURE, the dialog of each change; ask(), which returns the four answers; and draw(). */

/* ---- words and numbers --------------------------------------------------- */
const $ = (s, e = document) => e.querySelector(s);
class Raw { constructor(s) { this.s = s; } }
const put = v => v instanceof Raw ? v.s : Array.isArray(v) ? v.map(put).join("") : v == null || v === false ? ""
  : String(v).replace(/[&<>"']/g, c => `&#${c.charCodeAt()};`);
/** HTML in which every value is escaped, unless it is HTML itself: keys, ids and errors are anybody's text. */
const h = (s, ...v) => new Raw(s.reduce((a, b, i) => a + put(v[i - 1]) + b));
const num = n => n == null ? "–" : n.toLocaleString("en", { maximumFractionDigits: 0 });
const many = (n, one, more = one + "s") => `${num(n)} ${n === 1 ? one : more}`;
const three = n => n >= 99.5 ? num(n) : +n.toFixed(n < 9.95 ? 1 : 0);
const span = s => s == null ? "–" : s <= 0 ? "0 s" : s < .001 ? `${num(s * 1e6)} µs` : s < .9995 ? `${three(s * 1e3)} ms` : s < 9.95 ? `${three(s)} s` : s < 90 ? `${Math.round(s)} s` : s < 5400 ? `${Math.round(s / 60)} min`
  : s < 172800 ? `${Math.round(s / 3600)} h` : `${Math.round(s / 86400)} days`;
/** A time of day in the browser's zone, which it names. */
const clock = (t, exact = true) => new Date(t * 1000).toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit", ...exact && { second: "2-digit" }, timeZoneName: "short" });
const list = a => a.length < 2 ? a.join("") : a.length > 4 ? `${a.slice(0, 3).join(", ")} and ${a.length - 3} more` : `${a.slice(0, -1).join(", ")} and ${a.at(-1)}`;

/* ---- parts of views ------------------------------------------------------ */
const icon = s => h`<svg class="i" viewBox="0 0 16 16" aria-hidden="true">${new Raw(s)}</svg>`, ring = d => icon(`<circle cx="8" cy="8" r="7" fill="none" stroke="currentColor" stroke-width="1.6"/><path d="${d}" fill="none" stroke="currentColor" stroke-width="1.8"/>`);
const ICON = {
  ok: ring("m4.8 8.3 2.2 2.2 4.2-4.8"), note: ring("M8 4.2v1.8m0 1.6v4.3"), wait: ring("M8 4v4.2l2.8 1.8"), run: ring("M6.4 4.8 11 8l-4.6 3.2z"), next: icon(`<circle cx="8" cy="8" r="7" fill="none" stroke="currentColor" stroke-width="1.4" stroke-dasharray="2 2.4"/>`),
  look: icon(`<path d="M8 1 15.4 14.6H.6z" fill="currentColor"/><path d="M8 5.6v4.6m0 1.2v1.7" stroke="var(--bg)" stroke-width="1.7"/>`),
  act: icon(`<path d="M4.8.5h6.4l4.3 4.3v6.4l-4.3 4.3H4.8L.5 11.2V4.8z" fill="currentColor"/><path d="m5 5 6 6m0-6-6 6" stroke="var(--bg)" stroke-width="1.8"/>`),
};
const term = (t, text = t) => h`<dfn tabindex="0" data-tip="${TERMS[t]}">${text}</dfn>`;
const q = (i, level, answer, ...more) => h`<div class="q ${level}"><span role="heading" aria-level="2">${QUESTIONS[i]}</span><strong>${ICON[level]}<span>${answer}</span></strong>${more}</div>`;
const command = (c, why = "") => h`<button class="copy" data-copy="${c}" data-tip="${why} Click to copy."><code>${c}</code></button>`;
const unknown = (level, why) => h`${q(0, level, "Not known.", why)}${[1, 2, 3].map(i => q(i, "note", "Not known"))}`;
/** Which side is silent, as a title, a detail and a remedy. `source` is what the server asks for this page. */
const whoIsSilent = source => server.isUp ? [`${source} does not answer.`, `The dashboard runs${server.reason ? `, and reports: ${server.reason}.` : ", and waits for it."}`, "Check that it is running."]
  : server.isApart ? ["The dashboard has stopped.", "It has ended, or cannot be reached from here. The application does not depend on it.", "Start `cache dashboard` again, and open the link that it prints."]
  : ["The process that serves this page has stopped.", "It is a part of the application. It has ended, or cannot be reached from here.", "`cache dashboard` shows the application from outside."];
/** The answers during a silence. `last` is the latest answer, if there was one. */
function silence(last) {
  const [title, detail, todo] = whoIsSilent(SOURCE), coded = text => text.split("`").map((part, i) => i % 2 ? h`<code>${part}</code>` : part);
  return h`${q(0, "look", title, h`<p>${detail} <b>${coded(todo)}</b></p>${last && h`<p>What you see below is ${span(S.silent)} old.</p>`}`)}${[1, 2, 3].map(i => q(i, "note", "Not known"))}`;
}
/** Headings that sort a table. A column is [field, text, term]. */
const headings = (columns, classes) => columns.map(([k, text, tip]) => h`<th class="${classes[k]}" ${S.by === k && new Raw(`aria-sort="${S.up ? "ascending" : "descending"}"`)}><button data-sort="${k}" ${tip && h`data-tip="${TERMS[tip]}"`}>${text}${S.by === k && (S.up ? " ↑" : " ↓")}</button>`);
const inOrder = (a, b) => (S.up ? 1 : -1) * (S.by === "name" ? a.name.localeCompare(b.name) : a[S.by] - b[S.by]);

/* ---- drawing: only what changed is touched, so focus and selection stay -- */
function morph(old, now) {
  if (old.nodeType === 3) { if (old.data !== now.data) old.data = now.data; return; }
  for (const { name } of [...old.attributes]) if (!now.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  for (const { name, value } of now.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  children(old, now);
}
function children(old, now) {
  const a = [...old.childNodes], b = [...now.childNodes];
  b.forEach((n, i) => !a[i] ? old.append(n) : a[i].nodeName === n.nodeName && a[i].dataset?.key === n.dataset?.key ? morph(a[i], n) : a[i].replaceWith(n));
  a.slice(b.length).forEach(n => n.remove());
}
const box = document.createElement("template");
const show = (where, html) => { box.innerHTML = put(html).replace(/>\s*\n\s*</g, "><"); children($(where), box.content); };
/** Show a view. One that fails must not hide the others. */
function render(where, view) {
  try { show(where, view()); } catch (error) { console.error(error); show(where, h`<p class="empty">This part cannot be shown: ${error.message}</p>`); }
}
const news = text => { if ($("#news").textContent !== text) $("#news").textContent = text; };
/** Show the worst problem in the tab's title and icon. `shape` draws the icon in a colour. */
function announce(problem, calmNews, calmTitle, shape) {
  const colour = { wait: "#d9641e", look: "#d9641e", act: "#c4163a" }[problem?.level] ?? "#3a5a94";
  $("link[rel=icon]").href = "data:image/svg+xml," + encodeURIComponent(`<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16">${shape(colour)}</svg>`);
  news(problem ? problem.title : calmNews);
  document.title = problem ? { note: "", wait: "… ", look: "! ", act: "✕ " }[problem.level] + problem.title : `✓ ${calmTitle}`;
}

/* ---- reading and writing ------------------------------------------------- */
/** The token arrives in the fragment, which browsers do not send, or by the form. It lasts as long as the tab. */
const keepToken = text => { sessionStorage.token = text.trim().replace(/[^!-~]/g, "?"); $("#wrong").hidden = true; };
const tokenIn = link => { const given = link.match(/#token=(.+)/); return given && new URLSearchParams(`t=${given[1].replace(/[+&]/g, encodeURIComponent)}`).get("t"); };
function takeToken() {
  const given = tokenIn(location.hash);
  if (given) { keepToken(given); history.replaceState(null, "", location.pathname); }
  return given;
}
takeToken();
addEventListener("hashchange", () => takeToken() && look());       // A link that differs only in its fragment loads no page.
$("#enter").addEventListener("submit", e => { e.preventDefault(); const { value } = $("#enter input"); keepToken(tokenIn(value) ?? value); $("#enter input").value = ""; look(); });
async function send(what, query, options) {
  const token = sessionStorage.token, answer = await fetch(`api/${what}?${new URLSearchParams(query)}`, { ...options, headers: { ...options.headers, ...token && { Authorization: `Bearer ${token}` } } });
  if (token === sessionStorage.token) { $("main").hidden = answer.status === 401; $("#enter").hidden = answer.status !== 401; $("#wrong").hidden = !token; }
  return answer;
}
async function call(what, { query = {}, body } = {}) {
  const answer = await send(what, query, { signal: AbortSignal.timeout(body ? 10000 : 3000), ...body && { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) } });
  if (!answer.ok) throw Object.assign(new Error((await answer.text()).trim().slice(0, 300)), { status: answer.status, isRefusal: answer.status < 500 });
  return answer.json();
}
let turns = 0, heard = Date.now();
const server = { isUp: false, isApart: null, reason: null };
const probe = () => call("server").then(v => Object.assign(server, { isUp: true, isApart: v.is_apart }), () => server.isUp = false);
async function look() {
  try {
    if (server.isApart == null) await probe();
    // A view whose endpoint fails keeps what it had; only the first answer must come.
    await Promise.all(Object.keys(EVERY).map((k, i) => turns % EVERY[k] === 0 && call(k).then(v => D[k] = v, e => { if (i === 0) throw e; })));
    await readMore();
    turns++; heard = Date.now(); draw();
  } catch (error) {
    console.debug(error);
    if (error.status === 401) { heard = Date.now(); turns = 0; $("#age").textContent = ""; document.title = "? token"; return; }
    server.reason = error.status && error.message; await probe();
  }
  const silent = (Date.now() - heard) / 1000, was = S.silent;
  S.silent = silent > 3.5 ? silent : 0;
  document.body.classList.toggle("old", !!S.silent); $("#age").textContent = S.silent ? "no answer" : "live";
  if (S.silent) { const [title] = whoIsSilent(SOURCE); news(title); document.title = `? ${title}`; }
  if (S.silent || was) show("#ask", ask());
}
addEventListener("load", () => { look(); setInterval(() => document.hidden || look(), 1000); });

/* ---- before something changes: what will happen, in words ---------------- */
const warn = text => h`<p class="warn">${ICON.look}<span>${text}</span></p>`;
const sure = $("#sure");
function confirmed(act, data) {
  const { title, text, verb, keep, body } = SURE[act](data), form = $("form", sure);
  form.replaceChildren(); show("#sure form", h`<h2 id="sure-h">${title}</h2>${text}<p class="warn" id="not" role="alert" hidden></p><div class="acts"><button class="do" type="button" data-close autofocus>${keep}</button><button class="do go">${verb}</button></div>`);
  form.onsubmit = async e => {
    e.preventDefault();
    const refuse = (text, mayRepeat = true) => { $("#not").hidden = false; $("#not").textContent = text; $(".go", form).disabled = !mayRepeat; }, value = new FormData(form).get("value");
    try { if (value != null) body.value = JSON.parse(value); } catch { return refuse("This is not JSON. A text needs quotes: \"yes\""); }
    $(".go", form).disabled = true;
    try { const { said } = await call(act, { body }); sure.close(); tell(said); turns = 0; S.isChanged = true; look(); } catch (error) {
      // After a timeout or a failure of the server the change may still be applied, and a second signal would count, too.
      refuse(error.isRefusal ? `Not done: ${error.message}` : `It may have been done, or may still be. Look before you repeat it. No confirmation came: ${error.message}`, !!error.isRefusal);
    }
  };
  sure.showModal();
}
function tell(text) { const s = $("#said"); s.hidden = false; s.textContent = text; clearTimeout(tell.t); tell.t = setTimeout(() => s.hidden = true, 6000); }

/* ---- hands --------------------------------------------------------------- */
const tip = $("#tip");
function hint(text, x, y) { tip.hidden = !text; if (!text) return; tip.textContent = text; const r = tip.getBoundingClientRect(); tip.style.left = `${Math.max(8, Math.min(x, innerWidth - r.width - 8))}px`; tip.style.top = `${y + r.height + 8 > innerHeight ? y - r.height - 34 : y}px`; }
const about = e => { const t = e.target.closest?.("[data-tip]"); if (!t) return hint(); const r = t.getBoundingClientRect(); t.setAttribute("aria-describedby", "tip"); hint(t.dataset.tip, r.left, r.bottom + 6); };
addEventListener("mouseover", about); addEventListener("focusin", about);
addEventListener("click", e => {
  const data = e.target.closest("[data-sort],[data-copy],[data-act],[data-close]")?.dataset ?? {}, { sort, copy, act, close } = data;
  if (close != null) sure.close();
  if (act) confirmed(act, data);
  if (sort) { S.up = S.by === sort ? !S.up : sort === "name"; S.by = sort; draw(); }
  if (copy) { navigator.clipboard?.writeText(copy); hint("Copied", e.clientX, e.clientY + 14); }
});
