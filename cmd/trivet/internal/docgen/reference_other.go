//go:build !linux

package main

import "errors"

func writeReferences(string) error {
	return errors.New("the references can be generated only on Linux")
}
