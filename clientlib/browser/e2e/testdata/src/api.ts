let started = false;

/** The fetch function that the guide's recipes import. The test decides how its first call ends. */
export async function getTickets(): Promise<{ title: string }[]> {
  if (!started) {
    started = true;
    return new Promise((resolve) => Object.assign(window, { finishFirstFetch: resolve }));
  }
  const response = await fetch('/api/recipe');
  if (!response.ok) throw new Error(`status ${response.status}`);
  return response.json();
}
