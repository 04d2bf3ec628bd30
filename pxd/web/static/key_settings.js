// The dialog that edits an API key. <button data-edit-key="JSON"> opens it with an `ApiKeyView`.

import { valueOf } from './actions.js'
import { find, toast, withCode } from './dom.js'
import { request } from './node.js'

const dialog = find('#key-settings')
let form, name = '', before = {}

// Hidden fields count, so that a key keeps its limits in another role.
const values = () => Object.fromEntries([...form.elements].filter(field => field.name).map(field => [field.name, field.value]))

function showLimitsOfRole({ elements }) {
  for (const field of elements) if ('limit' in field.dataset) field.disabled = elements.role.value !== 'user'
}

function open(key) {
  name = key.name
  form = find('#key-form').content.firstElementChild.cloneNode(true)
  dialog.replaceChildren(form)
  find('h2', dialog).textContent = `The key ${name}`
  for (const field of form.elements) if (field.name) field.value = [key[field.name] || ''].flat().join(', ')
  form.elements.expires_in.value = 'keep'
  showLimitsOfRole(form)
  before = values()
  dialog.showModal()
}

// Send only what was edited, so that changes which others have made meanwhile stay.
async function save() {
  const edited = Object.entries(values()).filter(([field, text]) => text !== before[field])
  const change = Object.fromEntries(edited.map(([field, text]) => [field, valueOf(form.elements[field], text)]))
  if (change.expires_in === 0) change.expires_in = null
  const result = edited.length && await (await request('/cluster/api-keys/set', { name, ...change })).json()
  dialog.close()
  if (!result) return toast('Nothing has changed.')
  const late = result.confirmations.unconfirmed.map(node => `${node.name} gets that when it reconnects.`)
  toast([`The key ${name} is saved.`, ...late, result.warning ?? ''].join(' ').trim())
  document.dispatchEvent(new Event('posted'))
}

const explain = ({ message, cause }) => cause === 'bad_limit' ? `${message}\nTo remove the limits, choose the role user and empty their fields.` : message

export function watchKeySettings() {
  document.addEventListener('click', ({ target }) => target.dataset.editKey && open(JSON.parse(target.dataset.editKey)))
  const creation = find('[data-post="api-keys/create"]')
  for (const area of [creation, dialog]) area.addEventListener('change', ({ target }) => showLimitsOfRole(target.form))
  // The event comes before the fields are reset.
  creation.addEventListener('reset', () => setTimeout(showLimitsOfRole, 0, creation))
  dialog.addEventListener('click', event => event.target.closest('[data-close]') && dialog.close())
  dialog.addEventListener('close', () => dialog.open || dialog.replaceChildren())
  dialog.addEventListener('submit', async event => {
    event.preventDefault()
    const { submitter } = event
    submitter.disabled = true
    await save().catch(error => find('[role=alert]', form).replaceChildren(...withCode(explain(error))))
    submitter.disabled = false
  })
}
