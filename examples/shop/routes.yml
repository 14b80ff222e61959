# The routes of the gateway. Waypost defines the service storefront@http.
http:
  routers:
    storefront:
      rule: PathPrefix(`/orders/`)
      service: storefront@http
      middlewares: [no-lanes]
  middlewares:
    no-lanes:  # Customers must not be able to choose a lane.
      headers:
        customRequestHeaders: {baggage: ""}
