package meshpb_test

import (
	"testing"

	"github.com/meshd/meshd/server/meshpb"
)

func digest(topic, prefix string, pairs ...string) uint64 {
	var d meshpb.Digest
	for i := 0; i < len(pairs); i += 2 {
		d.Add(pairs[i], []byte(pairs[i+1]))
	}
	return d.Under(meshpb.PathOf("upstream", topic, "default/web", prefix))
}

func TestDigest(t *testing.T) {
	t.Parallel()
	want := digest("default/api", "", "other/a/b/service", "1", "other/a/b/route", "2")
	if got := digest("default/api", "other/a/b/", "route", "2", "service", "1", "gone", ""); got != want {
		t.Errorf("the same items under a prefix have digest %x, want %x", got, want)
	}
	for name, got := range map[string]uint64{
		"another topic":    digest("default/db", "other/a/b/", "service", "1", "route", "2"),
		"swapped segments": digest("default/api", "other/b/a/", "service", "1", "route", "2"),
		"swapped values":   digest("default/api", "other/a/b/", "service", "2", "route", "1"),
		"a missing item":   digest("default/api", "other/a/b/", "service", "1"),
	} {
		if got == want {
			t.Errorf("%s has the same digest", name)
		}
	}
	// Servers and agents of different versions compare this value, so it must never change.
	if released := uint64(0x665a136d69da73af); want != released {
		t.Errorf("digest %#x, want %#x", want, released)
	}
}
