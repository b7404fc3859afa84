// What a tab keeps across a reload. Another run of the command has another address, and begins with nothing.

const NAME = "live view";
const address = location.hash;

const stored = JSON.parse(sessionStorage.getItem(NAME));
const memory = stored?.address === address ? stored : { address };

export const recall = (name) => memory[name];

export function remember(name, value) {
  memory[name] = value;
  sessionStorage.setItem(NAME, JSON.stringify(memory));
}
