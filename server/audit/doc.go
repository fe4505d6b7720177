// Package audit keeps the audit log of a server: who asked for what, and the outcome. Each
// record is a line of JSON. Changes of the files can be detected.
//
// Each line has the SHA-256 of the line before, also from one file to the next, so an edited,
// removed, inserted or moved line breaks the chain at a known place. Anyone who can write the
// files could compute the chain anew, so each line also has an HMAC under a subkey of the
// cluster key. The end of the log can still be cut off. To detect that, compare the log with
// something outside of the files, such as a sequence number that was scraped before.
//
// After a rotation of the cluster key, the chain continues under the new key. Its first record
// pins all earlier ones by their hash, so a leaked retired key can neither change nor add any.
//
// A write of the API reserves a place in a bounded queue before it begins. It is refused if
// there is none, or if the files can't be written, so that a slow or full disk leaves no
// change without a record. Records reach the operating system at once, and the disk within
// SyncDelay: a killed server loses none, and a machine that loses power loses the last
// SyncDelay.
package audit
