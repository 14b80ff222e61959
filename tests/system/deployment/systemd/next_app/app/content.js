import Link from "next/link";
import Form from "./form";

export default function Content({ title, next }) {
  // The action captures the title, which Next.js sends to the browser in encrypted form.
  async function save() {
    "use server";
    if ("%VERSION%" === "faulty") throw new Error("This version cannot save.");
    return `Saved ${title}`;
  }

  return (
    <main data-version="page-of-%VERSION%">
      <h1>{title}</h1>
      <time>{Date.now()}</time>
      <Form save={save} />
      <Link href={next}>Next</Link>
    </main>
  );
}
