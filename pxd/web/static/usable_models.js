// A guest's key may be for some models only, which the dashboard does not know: all see the same one.

import { toast } from './dom.js'
import { apiKey, request } from './node.js'

let askedFor = null, allowed = null

// Those of `names` that this browser may use, as far as is known. Calls `changed` when more is known.
export function usable(names, changed) {
  if (apiKey() && askedFor !== names.join('\n')) {
    askedFor = names.join('\n')
    request('/v1/models').then(response => response.json()).then(({ data }) => {
      allowed = data.map(model => model.id)
      changed()
    }, error => toast(error.message))
  }
  return allowed ? names.filter(name => allowed.includes(name)) : names
}
