// Command step-ca runs smallstep's CA server on the ca.json that is its argument. It leaves out the command line and the cloud key
// stores of smallstep's own main package, which take minutes to compile. Nothing else in this repository depends on it.
package main

import (
	"errors"
	"fmt"
	"os"

	"github.com/smallstep/certificates/authority/config"
	"github.com/smallstep/certificates/ca"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run() error {
	if len(os.Args) != 2 {
		return errors.New("usage: step-ca ca.json")
	}
	loaded, err := config.LoadConfiguration(os.Args[1])
	if err != nil {
		return err
	}
	server, err := ca.New(loaded)
	if err != nil {
		return err
	}
	return server.Run()
}
