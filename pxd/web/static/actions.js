// Does what buttons and forms say, so that a new one needs only HTML:
//
// <form data-post="models/use" data-done="Loading"> sends its fields to /cluster/models/use, and says so.
//   With data-show="new-key", /page/new-key lays out the response, which is then shown at #new-key.
// <button data-load="/page/doctor" aria-controls="found"> puts that part of the page at #found. Pressed again, it
//   takes it away.

import { find, make, patchChildren, toast } from './dom.js'
import { request } from './node.js'

const KINDS = { number: Number, flag: Boolean, list: commaSeparated }

const shown = new WeakMap()

export const valueOf = (field, text = field.value) => (KINDS[field.dataset.kind] ?? String)(text)

export function commaSeparated(text) {
  return text.split(',').map(item => item.trim()).filter(Boolean)
}

// A part that is loaded again is only patched, so that the focus stays.
export async function load(url, target, body) {
  const fresh = make('div', { innerHTML: await (await request(url, body)).text() })
  if (shown.get(target) !== url) target.replaceChildren()
  patchChildren(target, fresh)
  shown.set(target, url)
}

async function show(url, target) {
  if (shown.get(target) !== url) return load(url, target)
  target.replaceChildren()
  shown.delete(target)
}

// Keep a button from being pressed twice, and say what went wrong.
export async function busy(button, act) {
  const view = button.closest('main > section')
  button.disabled = true
  button.ariaBusy = true
  try {
    await act()
  } catch (error) {
    // The form has the choice that the last line names as a command.
    toast(error.cause === 'drain_refused' ? error.message.replace(/`[^`]*`\.?$/, 'choose “now, even if a model stops”.') : error.message)
  }
  button.ariaBusy = null
  button.disabled = false
  // Disabling the button has dropped the focus, and an update may have replaced the button.
  if (document.activeElement === document.body) (button.isConnected ? button : view)?.focus({ preventScroll: true })
}

async function send(form) {
  const fields = [...form.elements].filter(each => each.name && each.value && !each.disabled)
  const result = await (await request(`/cluster/${form.dataset.post}`, Object.fromEntries(
    fields.map(field => [field.name, valueOf(field)])))).json()
  if (form.dataset.show) {
    const target = document.getElementById(form.dataset.show)
    target.innerHTML = await (await request(`/page/${form.dataset.show}`, result)).text()
    target.scrollIntoView({ block: 'nearest' })
  }
  if (form.dataset.post === 'sharing/on') find('#new-key .problems')?.remove()
  form.reset()
  const done = form.dataset.done || result.message
  if (done) toast(done)
  document.dispatchEvent(new Event('posted'))
}

export function watchActions() {
  document.addEventListener('submit', event => {
    const form = event.target
    if (!form.dataset.post) return
    event.preventDefault()
    if (!form.dataset.ask || confirm(form.dataset.ask)) busy(event.submitter, () => send(form))
  })
  document.addEventListener('click', event => {
    const button = event.target.closest('[data-load]')
    if (button) busy(button, () => show(button.dataset.load, document.getElementById(button.getAttribute('aria-controls'))))
  })
}
