// Fetches the page with this browser's API key, which a browser does not send by itself.

import { apiKey, askForKey, isSignedIn, linkTaken, request } from './node.js'

await linkTaken
// The owner gets here by a link on another site, with which a browser sends no cookie.
if (apiKey() || isSignedIn()) {
  try {
    const page = new DOMParser().parseFromString(await (await request('/page/whole')).text(), 'text/html')
    document.title = page.title
    document.body.replaceWith(page.body)
    document.body.style.visibility = 'hidden' // Until its forms work.
    await import('./page.js').finally(() => { document.body.style.visibility = '' })
    document.querySelector('[autofocus]').focus()
  } catch (error) {
    askForKey(apiKey() && error.message)
  }
} else askForKey()
