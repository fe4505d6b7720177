package inputfile_test

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/internal/inputfile"
	"github.com/meshd/meshd/tests/testutil/check"
)

var limit = inputfile.Limit{Bytes: 1 << 10, Advice: "split it"}

func TestLargeFileIsNotRead(t *testing.T) {
	t.Parallel()

	file := check.Must(os.Create(filepath.Join(t.TempDir(), "big")))
	t.Cleanup(func() { check.NoError(t, file.Close()) })
	check.NoError(t, file.Truncate(3<<30))

	want := file.Name() + ": the file has 3221225472 bytes, which exceeds the limit of 1 KiB: split it"
	if _, err := limit.Read(file); err == nil || err.Error() != want {
		t.Errorf("got %v, want %s", err, want)
	}
	if offset := check.Must(file.Seek(0, io.SeekCurrent)); offset != 0 {
		t.Errorf("read %d bytes, want none", offset)
	}

	// Only the unread part counts.
	check.Must(file.Seek(-limit.Bytes, io.SeekEnd))
	if data, err := limit.Read(file); err != nil || int64(len(data)) != limit.Bytes {
		t.Errorf("at the limit: got %d bytes and %v", len(data), err)
	}
}

func TestStreamIsReadOnlyToTheLimit(t *testing.T) {
	t.Parallel()

	stream := strings.NewReader(strings.Repeat("x", 4<<10))

	_, err := limit.Read(stream)
	if tooLarge, ok := errors.AsType[*inputfile.TooLargeError](err); !ok || tooLarge.Size != 0 {
		t.Errorf("got %v, want a TooLargeError without a size", err)
	}
	if read := stream.Size() - int64(stream.Len()); read != limit.Bytes+1 {
		t.Errorf("read %d bytes, want %d", read, limit.Bytes+1)
	}
}

func TestDeviceIsNotARegularFile(t *testing.T) {
	t.Parallel()

	check.Must(limit.ReadFile(os.DevNull))
	if _, err := limit.ReadRegularFile(os.DevNull); err == nil {
		t.Error("ReadRegularFile accepted a device")
	}
}
