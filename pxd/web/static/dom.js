// Small helpers for the document.

export const find = (selector, root = document) => root.querySelector(selector)

// The view that the address names.
export const currentView = () => ['cluster', 'models', 'agents', 'keys'].find(view => location.hash === `#${view}`) ?? 'chat'

// make('button', { type: 'button', onclick: stop }, 'Stop'): text is never taken for HTML.
export function make(tag, properties = {}, ...children) {
  const made = Object.assign(document.createElement(tag), properties)
  made.append(...children)
  return made
}

export const count = (number, noun) => `${number.toLocaleString('en')} ${noun}${number === 1 ? '' : 's'}`

// The node's messages put commands between backticks.
export const withCode = text => text.split('`').map((part, index) => index % 2 ? make('code', {}, part) : part)

const OWN = ['style', 'open', 'disabled', 'aria-busy'] // What the browser or a script has set.

// Change `old` into `fresh` and touch only what differs, so that focus and selection stay.
export function patch(old, fresh) {
  if (old.nodeType === Node.TEXT_NODE && fresh.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data
    return
  }
  // A button must not come to mean another model just before somebody presses it.
  if (old.nodeName !== fresh.nodeName || old.id !== fresh.id || old.dataset?.key !== fresh.dataset?.key) return old.replaceWith(fresh)
  for (const { name } of [...old.attributes])
    if (!OWN.includes(name) && !fresh.hasAttribute(name)) old.removeAttribute(name)
  for (const { name, value } of fresh.attributes)
    if (old.getAttribute(name) !== value) old.setAttribute(name, value)
  if (old.hasAttribute('data-keep')) return
  patchChildren(old, fresh)
}

export function patchChildren(old, fresh) {
  const before = [...old.childNodes]
  const after = [...fresh.childNodes]
  after.forEach((child, number) => number < before.length ? patch(before[number], child) : old.append(child))
  before.slice(after.length).forEach(child => child.remove())
}

let fades
export function toast(words, action = null) {
  const target = find('#toast')
  target.replaceChildren(make('span', {}, ...withCode(words)), ...(action ? [' ', action] : []))
  clearTimeout(fades)
  fades = setTimeout(() => target.replaceChildren(), action ? 60000 : 8000)
}

// Browsers have a clipboard for pages from this machine or with TLS; others need the old way.
async function writeToClipboard(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text)
  const target = make('textarea', { value: text })
  const focused = document.activeElement
  document.body.append(target)
  target.select()
  document.execCommand('copy')
  target.remove()
  focused?.focus()
}

export async function copy(text, button) {
  await writeToClipboard(text)
  button.textContent = 'Copied'
  setTimeout(() => { button.textContent = 'Copy' }, 1500)
}
