// Converts the images that a node would refuse for their format or size. All others stay as they are.

import { find, make } from './dom.js'

// The node's: `pixels` and `bytes` of one image, and the `count` of images and the bytes of the `body` of a request.
// Also the bytes of a `pdf`, and of a file's `text`.
export const LIMITS = JSON.parse(find('#ask').dataset.limits)
const CANVAS_PIXELS = 4096 * 4096 // Safari on iPhones allows no more.
const SMALL_PIXELS = 1920 * 1080
const SIGNATURES = { png: /^\x89PNG/, jpeg: /^\xff\xd8\xff/, gif: /^GIF8[79]a/, webp: /^RIFF....WEBP/s }

async function decoded(blob, use) {
  const image = make('img', { src: URL.createObjectURL(blob) })
  try {
    // decode() fails for large images in some browsers.
    await new Promise((onload, onerror) => Object.assign(image, { onload, onerror })).catch(() => {
      if (!blob.type.startsWith('image/')) throw new Error(`Only images, PDFs and text files of at most ${LIMITS.text >> 10} KiB can be attached.\nExport the file as a PDF, or paste the text that you need.`)
      throw new Error('This browser cannot read the image.\nConvert it to PNG or JPEG.')
    })
    return await use(image)
  } finally {
    URL.revokeObjectURL(image.src)
  }
}

// Browsers apply the EXIF rotation when they draw.
async function asJpeg(image, maxPixels) {
  const scale = Math.min(1, Math.sqrt(maxPixels / (image.naturalWidth * image.naturalHeight)))
  const [width, height] = [image.naturalWidth, image.naturalHeight].map(side => Math.max(1, Math.floor(side * scale)))
  const canvas = make('canvas', { width, height })
  const context = Object.assign(canvas.getContext('2d'), { fillStyle: 'white', imageSmoothingQuality: 'high' })
  context.fillRect(0, 0, width, height)
  context.drawImage(image, 0, 0, width, height)
  const blob = await new Promise(done => canvas.toBlob(done, 'image/jpeg', 0.9))
  if (!blob) throw new Error('This browser cannot convert the image.')
  return blob
}

// Returns a blob that a node takes, or throws the reason.
export async function accepted(file) {
  const head = String.fromCharCode(...new Uint8Array(await file.slice(0, 12).arrayBuffer()))
  const format = Object.keys(SIGNATURES).find(name => SIGNATURES[name].test(head))
  const typed = format ? file.slice(0, file.size, `image/${format}`) : file
  return decoded(typed, async image => {
    // A copy, since the file may change on disk.
    if (format && file.size <= LIMITS.bytes && image.naturalWidth * image.naturalHeight <= LIMITS.pixels)
      return new Blob([await file.arrayBuffer()], { type: typed.type })
    const large = await asJpeg(image, Math.min(CANVAS_PIXELS, LIMITS.pixels))
    return large.size <= LIMITS.bytes ? large : asJpeg(image, SMALL_PIXELS)
  })
}

const smaller = new WeakMap()

// Scale `blobs` down, the oldest first, until they fit into a request beside `other` bytes.
export async function fitted(blobs, other) {
  const result = [...blobs]
  const fits = () => result.reduce((sum, blob) => sum + blob.size * 4 / 3 + 256, other) <= LIMITS.body
  for (const [index, blob] of blobs.entries()) {
    if (fits()) break
    if (!smaller.has(blob)) smaller.set(blob, await decoded(blob, image => asJpeg(image, SMALL_PIXELS)))
    if (smaller.get(blob).size < blob.size / 2) result[index] = smaller.get(blob)
  }
  return result
}

export const dataUrl = blob => new Promise((resolve, reject) => {
  const reader = Object.assign(new FileReader(), { onload: () => resolve(reader.result), onerror: () => reject(reader.error) })
  reader.readAsDataURL(blob)
})
