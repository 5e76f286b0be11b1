
namespace: shop
env: {DEBUG: "1", WHO: "${NAME:-nobody}", PRICE: "$$5"}
intercepts:
  web: {port: [3000:8080], header: "x-user: ${USER}"}
