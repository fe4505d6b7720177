package bloom_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/meshd/meshd/internal/bloom"
)

func keys(prefix string, count int) (all []string) {
	for n := range count {
		all = append(all, fmt.Sprint(prefix, n))
	}

	return all
}

func matches(f bloom.Filter, keys []string) (count int) {
	for _, key := range keys {
		if f.Has(key) {
			count++
		}
	}

	return count
}

func TestSizeAndAccuracy(t *testing.T) {
	t.Parallel()

	const maxBytes = 64 << 10
	others := keys("other", 10_000)

	for _, c := range []struct{ keys, bytes, maxFalsePositives int }{
		{0, 0, 0},
		{1, 64, 0},
		{1000, 16 << 10, 0},
		{20_000, maxBytes, 10},
		{200_000, maxBytes, 4000},
	} {
		members := keys("member", c.keys)
		f := bloom.New(members, maxBytes)

		if len(f) != c.bytes {
			t.Errorf("%d keys take %d bytes, want %d", c.keys, len(f), c.bytes)
		}
		if got := matches(f, members); got != c.keys {
			t.Errorf("the filter has %d of its %d keys", got, c.keys)
		}
		if got := matches(f, others); got > c.maxFalsePositives {
			t.Errorf("%d keys: %d false positives, want at most %d", c.keys, got, c.maxFalsePositives)
		}
	}
}

func TestFoldEqualsASmallerFilter(t *testing.T) {
	t.Parallel()

	members := keys("member", 1000)
	if !slices.Equal(bloom.New(members, 4096).Fold(), bloom.New(members, 2048)) {
		t.Error("the filters differ")
	}
}

func TestStoredFormat(t *testing.T) {
	t.Parallel()

	// The four 64-bit words of SHA-256("abc") end in 0xcfea, 0x2223, 0x7a9c and 0x15ad.
	want := make(bloom.Filter, 64)
	for _, bit := range []int{0x1ea, 0x023, 0x09c, 0x1ad} {
		want[bit/8] |= 1 << (bit % 8)
	}

	if got := bloom.New([]string{"abc", "abc"}, 1024); !slices.Equal(got, want) {
		t.Errorf("got %x, want %x", got, want)
	}
}
