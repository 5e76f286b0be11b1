// Package leaky is the input of TestExposedInternalTypes. Every exported name
// except Opaque exposes an internal type.
package leaky

import (
	"iter"

	"trivet/internal/existing"
)

const Const = existing.Keep

var Var map[existing.Mode]bool

type (
	Alias     = existing.Mode
	Embedded  struct{ hidden }
	Field     struct{ Modes []existing.Mode }
	Interface interface{ Mode() existing.Mode }
	Method    struct{}
	Opaque    struct{ mode existing.Mode }
	hidden    struct{ Mode existing.Mode }
)

func (*Method) Set(existing.Mode) {}

func Generic() iter.Seq[existing.Mode] { return nil }
func Indirect() hidden                 { return hidden{} }
func Param(func(*existing.Mode))       {}
