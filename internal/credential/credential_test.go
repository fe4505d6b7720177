package credential_test

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/binary"
	"encoding/pem"
	"errors"
	"io/fs"
	"math/big"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/meshd/meshd/internal/credential"
)

func wide(order binary.AppendByteOrder, text string) string {
	var data []byte
	for _, unit := range utf16.Encode([]rune(text)) {
		data = order.AppendUint16(data, unit)
	}
	return string(data)
}

// saved returns text in the forms that editors and shells save.
func saved(text string) map[string]string {
	crlf := strings.ReplaceAll(text+"\n", "\n", "\r\n")
	return map[string]string{
		"plain":          text,
		"UTF-8 with BOM": "\ufeff" + crlf,
		"final newline":  text + "\n",
		"CRLF":           crlf,
		"CRLF via $()":   strings.TrimSuffix(crlf, "\n"),
		"whitespace":     "\n" + strings.ReplaceAll(text, "\n", " \t\n") + " \n\n",
		"UTF-16LE":       wide(binary.LittleEndian, "\ufeff"+crlf),
		"UTF-16BE":       wide(binary.BigEndian, "\ufeff"+crlf),
	}
}

func write(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestToken(t *testing.T) {
	const want = "pässword with spaces"
	for form, text := range saved(want) {
		if got, err := credential.Token(write(t, text)); got != want || err != nil {
			t.Errorf("file, %s: %q, %v", form, got, err)
		}
		if got, err := credential.ReadFileOrStdin("-", strings.NewReader(text)); credential.Clean(got) != want || err != nil {
			t.Errorf("stdin, %s: %q, %v", form, got, err)
		}
		if !strings.Contains(text, "\x00") {
			t.Setenv("MESH_TOKEN", text)
			if got := credential.Getenv("MESH_TOKEN"); got != want {
				t.Errorf("environment, %s: %q", form, got)
			}
		}
	}
	for form, text := range saved("") {
		if got, err := credential.Token(write(t, text)); !errors.Is(err, credential.ErrEmpty) {
			t.Errorf("empty, %s: %q, %v", form, got, err)
		}
	}
	for form, text := range map[string]string{
		"UTF-16LE without BOM": wide(binary.LittleEndian, want),
		"UTF-16BE without BOM": wide(binary.BigEndian, want),
		"UTF-16 and a newline": wide(binary.LittleEndian, "\ufeff"+want) + "\n",
		"Ctrl-Z":               want + "\r\n\x1a",
	} {
		if _, err := credential.Token(write(t, text)); err == nil || !strings.Contains(err.Error(), "save it as plain UTF-8") {
			t.Errorf("%s: %v", form, err)
		}
	}
	if _, err := credential.Token(filepath.Join(t.TempDir(), "none")); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("no file: %v", err)
	}
	if _, err := credential.Read(rand.Reader); err == nil {
		t.Error("endless input was accepted")
	}
}

func issue(t *testing.T) (cert *x509.Certificate, certPEM, keyPEM string) {
	t.Helper()
	public, private, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{SerialNumber: big.NewInt(1)}
	der, made := x509.CreateCertificate(rand.Reader, template, template, public, private)
	cert, parsed := x509.ParseCertificate(der)
	key, marshaled := x509.MarshalPKCS8PrivateKey(private)
	if err := errors.Join(made, parsed, marshaled); err != nil {
		t.Fatal(err)
	}
	text := func(kind string, der []byte) string {
		return strings.TrimSpace(string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})))
	}
	return cert, text("CERTIFICATE", der), text("PRIVATE KEY", key)
}

func TestCertificates(t *testing.T) {
	t.Parallel()
	first, firstPEM, key := issue(t)
	second, secondPEM, _ := issue(t)
	both := x509.NewCertPool()
	both.AddCert(first)
	both.AddCert(second)
	for form, text := range saved(firstPEM) {
		pair, err := credential.KeyPair(write(t, text), write(t, saved(key)[form]))
		if err != nil || !bytes.Equal(pair.Certificate[0], first.Raw) {
			t.Errorf("key pair, %s: %v", form, err)
		}
		if pool, err := credential.Roots(write(t, saved(firstPEM + "\n" + secondPEM)[form])); err != nil || !pool.Equal(both) {
			t.Errorf("roots, %s: not both, %v", form, err)
		}
	}
	if pair, err := credential.KeyPair(write(t, string(first.Raw)), write(t, key)); err != nil || !bytes.Equal(pair.Certificate[0], first.Raw) {
		t.Errorf("key pair with a DER certificate: %v", err)
	}
	if pool, err := credential.Roots(write(t, string(first.Raw)+string(second.Raw))); err != nil || !pool.Equal(both) {
		t.Errorf("roots in DER: not both, %v", err)
	}
	for _, text := range []string{"", key} {
		if _, err := credential.Roots(write(t, text)); !errors.Is(err, credential.ErrNoCertificate) {
			t.Errorf("roots without a certificate: %v", err)
		}
	}
	encrypted := strings.ReplaceAll(key[:40]+key[50:], "PRIVATE", "ENCRYPTED PRIVATE")
	if _, err := credential.KeyPair(write(t, firstPEM), write(t, encrypted)); err == nil || !strings.Contains(err.Error(), "openssl pkey") {
		t.Errorf("encrypted key: %v", err)
	}
}

// A bundle is either read whole or rejected, however its parts were saved.
func TestNoCertificateIsSkipped(t *testing.T) {
	t.Parallel()

	first, firstPEM, key := issue(t)
	second, secondPEM, _ := issue(t)
	both := x509.NewCertPool()
	both.AddCert(first)
	both.AddCert(second)

	forms := func(text string) map[string]string {
		all := saved(text)
		all["indented"] = "  " + strings.ReplaceAll(text, "\n", "\n  ") + "\n"
		all["CR"] = strings.ReplaceAll(text+"\n", "\n", "\r")
		all["Ctrl-Z"] = text + "\r\n\x1a"
		all["UTF-16 without BOM"] = wide(binary.LittleEndian, text+"\r\n")
		return all
	}

	for form, head := range forms(firstPEM) {
		for other, tail := range forms(secondPEM) {
			if pool, err := credential.Roots(write(t, head+tail)); err == nil && !pool.Equal(both) {
				t.Errorf("roots, %s followed by %s: a certificate is missing", form, other)
			}
			if pair, err := credential.ParseKeyPair([]byte(head+tail), []byte(key)); err == nil && len(pair.Certificate) != 2 {
				t.Errorf("chain, %s followed by %s: a certificate is missing", form, other)
			}

			// Stored resources have such fields.
			if !credential.InlineRoots(head + tail).Equal(both) {
				t.Errorf("ca_pem, %s followed by %s: a certificate is missing", form, other)
			}
		}
	}

	_, err := credential.Roots(write(t, firstPEM+"\n"+forms(secondPEM)["indented"]))
	if err == nil || !strings.Contains(err.Error(), "no indentation") {
		t.Errorf("an indented certificate: %v", err)
	}
}

func FuzzClean(f *testing.F) {
	for _, text := range saved("token") {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if got := credential.Clean(text); got != strings.TrimSpace(got) {
			t.Errorf("%q keeps whitespace", got)
		}
	})
}
