// Sends requests to this node, and knows whether this browser is signed in: see ../../api/access/sign_in.py.

// The node's URL, without a slash at its end. A proxy may serve it below a path.
export const BASE = new URL('..', import.meta.url).href.slice(0, -1)

// The owner's secret comes with the link of `pxd open`, a guest's API key with that of `pxd key create`.
const OWNER = 'pxd.signed-in', GUEST = 'pxd.api-key'
const LINKS = [['#signed-in=', OWNER], ['#key=', GUEST]]

// `records.js` takes up room with this, so that a secret still fits when conversations have filled local storage.
export const SPARE = 'pxd.spare'

export const isSignedIn = () => localStorage.getItem(OWNER) !== null
export const apiKey = () => localStorage.getItem(GUEST)

function keepOnly(name, secret) {
  for (const each of [OWNER, GUEST, SPARE]) localStorage.removeItem(each)
  localStorage.setItem(name, secret)
}

const statusWith = async (headers, url) => (await fetch(BASE + url, { headers })).status

// Any site can link here, and whoever knows the key of a chat can test guesses at it. So a link's key replaces only
// a key that cannot chat, and a link's sign-in counts only if the node confirms it.
async function mayKeep(name, secret) {
  if (!/^[\w-]{1,256}$/.test(secret)) return false
  if (name === OWNER) return await statusWith({ 'X-Pxd-Page': secret }, '/cluster/sharing') === 200
  if (isSignedIn()) return false
  if (apiKey() === null) return true
  const response = await fetch(`${BASE}/cluster/api-keys/role`, { headers: { 'X-Api-Key': apiKey() } })
  return response.ok ? (await response.json()).role !== 'user' : [401, 403].includes(response.status)
}

// Take the secret of a link out of the address bar. Returns whether it was kept.
async function takeLink() {
  const [prefix, name] = LINKS.find(([prefix]) => location.hash.startsWith(prefix)) ?? []
  if (!prefix) return false
  const secret = location.hash.slice(prefix.length)
  history.replaceState(null, '', '#chat')
  if (!await mayKeep(name, secret)) return false
  keepOnly(name, secret)
  return true
}

// Wait for this before the first request.
export const linkTaken = takeLink()
addEventListener('hashchange', async () => await takeLink() && location.reload())

export function showRole() {
  document.body.classList.toggle('signed', isSignedIn())
  document.body.classList.toggle('with-key', apiKey() !== null)
}

function forget(name) {
  localStorage.removeItem(name)
  showRole()
}

export async function signOut() {
  if (isSignedIn()) await request('/page/leave', {})
  for (const each of [OWNER, GUEST]) forget(each)
  location.reload()
}

export function askForKey(why) {
  showRole()
  const form = document.getElementById('sign-in')
  if (why) form.querySelector('[role=status]').textContent = why
  if (!form.hidden) return
  form.hidden = false
  form.elements.key.focus()
  form.querySelector('[data-sign-out]').onclick = signOut
  form.onsubmit = event => {
    event.preventDefault()
    // People also paste the key's whole link.
    keepOnly(GUEST, form.elements.key.value.trim().split('#key=').pop())
    location.reload()
  }
}

export class ConnectionLost extends Error {
  message = 'The connection to pxd was lost.'
}

// Send a GET without a `body`, else a POST. `url` is the node's own path, such as /v1/models. Throws
// `ConnectionLost`, or for an error response an Error whose `cause` is the node's error code.
export async function request(url, body, signal) {
  const headers = { 'X-Pxd-Notices': '1' }
  if (isSignedIn()) headers['X-Pxd-Page'] = localStorage.getItem(OWNER)
  // A proxy may use Authorization itself.
  if (apiKey()) headers['X-Api-Key'] = apiKey()
  if (body) headers['Content-Type'] = 'application/json'
  const response = await fetch(BASE + url, { method: body ? 'POST' : 'GET', headers, body: body && JSON.stringify(body), signal })
    .catch(() => { throw new ConnectionLost() })
  if (response.ok) return response
  const result = await response.json().catch(() => null)
  // The node also refuses some things to its owner, so ask whether the session has expired.
  if (response.status === 403 && isSignedIn() && await statusWith(headers, '/cluster/sharing').catch(() => 0) === 403) forget(OWNER)
  if (response.status === 401) {
    askForKey(apiKey() && 'This key does not work: it may have expired or been revoked.')
    for (const each of [OWNER, GUEST]) forget(each)
  }
  throw new Error(result?.error?.message ?? `The request failed with HTTP ${response.status}`, { cause: result?.error?.code })
}
