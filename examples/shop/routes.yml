# The routes of the gateway. Waypost defines the service storefront@http.
http:
  routers:
    storefront:
      rule: PathPrefix(`/orders/`)
      service: storefront@http
