import "./checkout.css";
import card from "./card.svg";
import { imageVersion, styleVersion } from "./versions.js";

export async function show() {
  const chunk = "%VERSION%";
  return { chunk, style: styleVersion("checkout"), image: await imageVersion(card) };
}
