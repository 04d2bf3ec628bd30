// Opens an IndexedDB that has one object store.

// Returns `transact(mode, act)`, which resolves to the result of the request that `act(store)` returns.
export function openStore(databaseName, storeName) {
  let database
  return async (mode, act) => {
    database ??= new Promise((resolve, reject) => {
      const opening = indexedDB.open(databaseName)
      opening.onupgradeneeded = () => opening.result.createObjectStore(storeName)
      opening.onsuccess = () => resolve(opening.result)
      opening.onerror = () => reject(opening.error)
    })
    const transaction = (await database).transaction(storeName, mode)
    const request = act(transaction.objectStore(storeName))
    transaction.commit() // A closing tab would abort it otherwise.
    return new Promise((resolve, reject) => {
      transaction.oncomplete = () => resolve(request.result)
      transaction.onabort = () => reject(transaction.error)
    })
  }
}
