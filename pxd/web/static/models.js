// Fills the parts of the Models view that only the owner sees: search results, other programs' models, and recommendations.

import { busy, load } from './actions.js'
import { find, toast } from './dom.js'
import { isSignedIn } from './node.js'

const form = find('#model-search')
const results = find('#search-results')

function loadPart(name) {
  if (isSignedIn() && document.body.dataset.view === 'models')
    load(`/page/${name}`, find(`#${name}`)).catch(error => {
      find(`#${name} .placeholder`)?.replaceChildren('The check failed. Reload the page to try again.')
      toast(error.message)
    })
}

export function showModels() {
  loadPart('local-models')
  loadPart('recommendations')
}

form.addEventListener('submit', event => {
  event.preventDefault()
  busy(find('button', form), () => load(`/page/search?${new URLSearchParams(new FormData(form))}`, results))
})

form.addEventListener('input', event => {
  if (!event.target.value) results.replaceChildren()
})

// Pinning or removing another program's model moves it from one list to the other.
document.addEventListener('posted', () => loadPart('local-models'))
