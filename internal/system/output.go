package system

import (
	"fmt"
	"io"
	"os"
)

// ProtectOutput removes other users' access to a program's standard output if that is a regular file, which a shell creates readable by
// everyone. Call it before creating a secret, so that a failure doesn't lose one.
func ProtectOutput(stdout io.Writer) error {
	f, ok := stdout.(*os.File)
	if !ok {
		return nil
	}

	info, err := f.Stat()
	if err == nil && info.Mode().IsRegular() {
		err = restrict(f, info)
	}

	if err != nil {
		return fmt.Errorf("cannot keep other users from reading the secret on standard output: %w; redirect it to a private file", err)
	}

	return nil
}
