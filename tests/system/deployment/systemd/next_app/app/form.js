"use client";

import { useActionState, useEffect, useState } from "react";

export default function Form({ save }) {
  const [result, action] = useActionState(save, "");
  const [isHydrated, setHydrated] = useState(false);
  useEffect(() => setHydrated(true), []);

  return (
    <form action={action} data-script="%VERSION%">
      <button type="submit" disabled={!isHydrated}>
        Save
      </button>
      <output>{result}</output>
    </form>
  );
}
