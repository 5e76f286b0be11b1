// Package moduletype contains the generated code format, language and schema types
// of Tricorder modules. Names, numbers and types are defined upstream and must not
// change.
package moduletype
