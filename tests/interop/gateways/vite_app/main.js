import "./main.css";
import logo from "./logo.svg";
import { imageVersion, styleVersion } from "./versions.js";

const call = async (path) => (await fetch(path)).text();

// Each of these functions returns the version of every part that it has loaded.
window.start = async () => {
  const [image, api, products] = await Promise.all([
    imageVersion(logo),
    call("/api/version"),
    import("./products.js"),
    call("/api/cart"),
  ]);
  const script = "%VERSION%";
  return { script, style: styleVersion("main"), image, api, chunk: products.version };
};

window.checkOut = async () => (await import("./checkout.js")).show();
