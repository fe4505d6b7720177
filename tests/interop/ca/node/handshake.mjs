// Shakes hands with 127.0.0.1 and verifies it: handshake.mjs PORT NAME ROOTS
import { readFileSync } from "node:fs";
import { connect } from "node:tls";

const [port, servername, roots] = process.argv.slice(2);
const socket = connect({ host: "127.0.0.1", port: Number(port), servername, ca: readFileSync(roots) }, () => socket.destroy());
