export async function imageVersion(url) {
  const image = document.body.appendChild(new Image());
  image.src = url;
  await image.decode();
  return String(image.naturalWidth);
}

export function styleVersion(name) {
  return getComputedStyle(document.body).getPropertyValue(`--${name}`);
}
