package modules

import (
	"bytes"

	"trivet/internal/module/modbundle"
	"trivet/internal/module/modinfer"
)

// Configure returns the built-in module with the given name and parameters.
func Configure[S ~string](name string, params map[string]S) (*modbundle.Bundle, error) {
	b, err := Bundle(name)
	if err != nil || len(params) == 0 {
		return b, err
	}
	literals := make(map[string]modbundle.Literal)
	for param, value := range params {
		literals[param] = modbundle.Literal(value)
	}
	return modinfer.Resolve(b, modinfer.Options{Name: name, Overrides: modinfer.Overrides{Params: literals}})
}

// IsBuiltin reports whether b is a module of this build, with any parameters. The same programs under
// another manifest are not, because the manifest decides where they attach and whose rows are kept.
func IsBuiltin(b *modbundle.Bundle) bool {
	own, err := Configure(b.Manifest.Name, b.Manifest.Params)
	if err != nil {
		return false
	}
	want, wantErr := own.Pack()
	got, gotErr := b.Pack()
	return wantErr == nil && gotErr == nil && bytes.Equal(got, want)
}
