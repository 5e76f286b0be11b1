// Package leaky is the input of TestExposedInternalTypes. Every exported name
// except Opaque exposes an internal type.
package leaky

import (
	"iter"

	"trivet/internal/output/render"
)

const Const = render.JSON

var Var map[render.Format]bool

type (
	Alias     = render.Format
	Embedded  struct{ hidden }
	Field     struct{ Formats []render.Format }
	Interface interface{ Mode() render.Format }
	Method    struct{}
	Opaque    struct{ mode render.Format }
	hidden    struct{ Mode render.Format }
)

func (*Method) Set(render.Format) {}

func Generic() iter.Seq[render.Format] { return nil }
func Indirect() hidden                 { return hidden{} }
func Param(func(*render.Format))       {}
