// Sends $CALLS GETs and as many POSTs to $ORDERS_URL, and prints a line for each.
// It pauses for $PAUSE_MS after a call, if that is set.
const { CALLS, ORDERS_URL, PAUSE_MS, TIMEOUT_S } = process.env;

async function repeat(method, body) {
  for (let i = 0; i < CALLS; i++) {
    try {
      const signal = AbortSignal.timeout(TIMEOUT_S * 1000);
      const response = await fetch(ORDERS_URL, { method, body, signal });
      console.log(method, String(response.status), await response.text());
    } catch (error) {
      console.log(method, error.name === "TimeoutError" ? "timeout" : `${error} ${error.cause}`);
    }
    if (PAUSE_MS) await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
  }
}

await Promise.all([repeat("GET"), repeat("POST", "tea")]);
