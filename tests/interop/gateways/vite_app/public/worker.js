// A service worker that passes on every request, as most do with those that they have not cached.
self.onfetch = (event) => event.respondWith(fetch(event.request));
