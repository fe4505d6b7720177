//go:build integration

package ansible_test

import (
	"os/exec"
	"testing"

	"github.com/meshd/meshd/server/attest/attesttest"
)

// readsCredentials needs nothing of Ansible.
const readsCredentials = `
import os, sys
sys.path.insert(0, "../../../ansible/plugins/module_utils")
import api
path = os.path.join(sys.argv[1], "file")
def save(data):
    with open(path, "wb") as file:
        file.write(data)
    return path
def rejected(read, *args):
    try:
        read(*args)
    except api.MeshError as err:
        return err.code == "config"
    return False
def domains(data):
    return sorted(api.load_roots(save(data)))
first, second = (f"Trust domain: {name}\n{pem}" for name, pem in zip("ab", sys.argv[2:]))
for encoding, mark in ("utf-8", ""), ("utf-8", "\ufeff"), ("utf-16-le", "\ufeff"), ("utf-16-be", "\ufeff"):
    assert api.find_token({"token_file": save((mark + "abc \r\n\r\n").encode(encoding))}) == "abc", encoding
    assert domains((mark + first + second).replace("\n", "\r\n").encode(encoding)) == ["a", "b"], encoding
assert domains(("friendlyName: B\xfcro\n" + first).encode("latin-1")) == ["a"]
for data in "abc".encode("utf-16-le"), "abc".encode("utf-16-be"), b"abc\x1a", "abc".encode("utf-16") + b"\n":
    assert rejected(api.find_token, {"token_file": save(data)}), data
for data in (
    first.encode() + second.encode("utf-16-le"),
    first.encode("utf-16") + second.encode(),
    first.encode("utf-16") + second.encode() + b"\n",
    (first + second.replace("\n", "\n  ")).encode(),
):
    assert rejected(domains, data), data
os.environb[b"MESH_TOKEN_FILE"] = save("abc".encode("utf-16")).encode() + b"\r"
for value in b"", b"abc\r", b"\xef\xbb\xbfabc":
    os.environb[b"MESH_TOKEN"] = value
    assert api.find_token({}) == "abc", value
`

func TestModulesReadCredentialsFromWindows(t *testing.T) {
	t.Parallel()
	first, second := attesttest.NewSigner("first", nil).PEM(), attesttest.NewSigner("second", nil).PEM()
	if out, err := exec.CommandContext(t.Context(), "python3", "-B", "-c", readsCredentials, t.TempDir(), first, second).CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}
