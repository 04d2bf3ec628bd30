// The dialog with a model's settings. <button data-settings="NAME"> opens it.

import { commaSeparated } from './actions.js'
import { find, make, toast, withCode } from './dom.js'
import { request } from './node.js'

const dialog = find('#model-settings')
const ESCAPES = { n: '\n', r: '\r', '\\': '\\' }
let before = {}

const texts = form => Object.fromEntries(new FormData(form))

function valueOf(name, text) {
  if (name === 'stop' && /[^\r\n]/.test(text))
    return text.split(/\r?\n/).filter(Boolean).map(line => line.replace(/\\([nr\\])/g, (_, letter) => ESCAPES[letter]))
  if (!text.trim()) return null
  return name === 'system' || Number.isNaN(Number(text)) ? text : Number(text)
}

// The node's messages name the options of `pxd set`. Commands between backticks keep them.
const withLabels = (message, form) => message.replace(/`pxd [^`]*`|`?--([a-z-]+)`?/g, (whole, option) => {
  const label = form.elements[option?.replaceAll('-', '_')]?.labels[0].firstChild.textContent.trim()
  return label ? `“${label}”` : whole
})

async function open(model) {
  dialog.innerHTML = await (await request(`/page/model-settings?${new URLSearchParams({ model })}`)).text()
  before = texts(find('form', dialog))
  dialog.showModal()
}

// Send only what was edited, so that changes which others have made meanwhile stay.
async function save(form) {
  const { aliases, ...now } = texts(form)
  const edited = Object.entries(now).filter(([name, text]) => text !== before[name])
  const [old, wanted] = [before.aliases, aliases].map(commaSeparated)
  const result = await (await request('/cluster/models/set', {
    model: form.dataset.model,
    settings: Object.fromEntries(edited.map(([name, text]) => [name, valueOf(name, text)])),
    add_aliases: wanted.filter(name => !old.includes(name)),
    remove_aliases: old.filter(name => !wanted.includes(name)),
  })).json()
  dialog.close()
  const moved = Object.entries(result.moved).map(([alias, model]) => `${alias} no longer refers to ${model}.`)
  const late = result.confirmations.unconfirmed.map(node => `${node.name} gets them when it reconnects.`)
  const close = result.costs ? make('button', { type: 'button', onclick: () => find('#toast').replaceChildren() }, 'OK') : null
  toast([`The settings of ${result.model} are saved.`, ...moved, ...late, result.note, result.costs].join(' ').trim(), close)
}

export function watchModelSettings() {
  document.addEventListener('click', event => {
    const model = event.target.closest('[data-settings]')?.dataset.settings
    if (model) open(model).catch(error => toast(error.message))
  })
  dialog.addEventListener('click', event => event.target.closest('[data-close]') && dialog.close())
  dialog.addEventListener('submit', async event => {
    event.preventDefault()
    const { target: form, submitter } = event
    submitter.disabled = true
    await save(form).catch(error => find('[role=alert]', form).replaceChildren(...withCode(withLabels(error.message, form))))
    submitter.disabled = false
  })
}
