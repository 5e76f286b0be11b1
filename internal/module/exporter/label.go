package exporter

import (
	"fmt"
	"regexp"
	"slices"

	"trivet/internal/module/modbundle"
	"trivet/proto/trivet/row/v1/rowset"
)

type label struct {
	Name          string
	Size, Padding int
	Decoders      []decoder
}

type decoder struct {
	Name      string
	StaticMap map[string]string `yaml:"static_map"`
	Regexps   []string
}

// notIdentifier matches what the labels of spans may contain, but columns may not.
var notIdentifier = regexp.MustCompile(`\W`)

// addLabels adds a column for each label, and returns their size with padding.
func (t *translation) addLabels() (size int, err error) {
	for _, l := range t.Labels {
		if l.Size <= 0 || l.Size > modbundle.MaxLength || l.Padding < 0 || l.Padding > modbundle.MaxLength {
			return 0, fmt.Errorf("label %s: invalid size or padding", l.Name)
		}
		c := modbundle.Column{Name: notIdentifier.ReplaceAllString(l.Name, "_"), Field: modbundle.NoField, Type: modbundle.ArrayOf("bytes", l.Size), Offset: new(size)}
		if modbundle.IsReserved(c.Name) || slices.Contains([]string{"value", "count", "sum", "low", "high"}, c.Name) {
			c.Name = "field_" + c.Name
		}
		for _, d := range l.Decoders {
			if !d.apply(&c) {
				t.addCaveat(fmt.Sprintf("label %.60s of %.60s is shown without the decoder %.60s, which trivet lacks for such a value", l.Name, t.Name, d.Name))
				break
			}
		}
		if t.Ringbuf != "" && c.Type == "u64" {
			applySpanLabel(&c)
		}
		if slices.ContainsFunc(t.table.Columns, func(other modbundle.Column) bool { return other.Role == c.Role }) {
			c.Role = "" // a row belongs to one cgroup
		}
		t.table.Columns, size = append(t.table.Columns, c), size+l.Size+l.Padding
	}
	return size, nil
}

func (t *translation) addCaveat(text string) {
	if len(t.manifest.Caveats) < modbundle.MaxCaveats {
		t.manifest.Caveats = append(t.manifest.Caveats, text)
	}
}

// applySpanLabel gives types to the labels that every span has.
func applySpanLabel(c *modbundle.Column) {
	switch c.Name {
	case "span_monotonic_timestamp_ns":
		c.Name, c.Type = rowset.ColumnTime, "time"
	case "span_duration_ns":
		c.Name, c.Type = "span_duration", "duration"
	}
}

// nameSources holds the decoders that name a number.
var nameSources = map[string]modbundle.NameSource{
	"errno": modbundle.ErrnoNames, "syscall": modbundle.SyscallNames, "majorminor": modbundle.DeviceNames, "ifname": modbundle.InterfaceNames,
}

// apply adds the decoder to those of c, and reports whether it could.
func (d decoder) apply(c *modbundle.Column) bool {
	size := c.Size()
	elem, _, _ := c.Type.Array()
	integer := modbundle.Type(fmt.Sprint("u", 8*size))
	isRaw, isNumber := elem == "bytes", c.Type.IsInteger() && !c.HasNames() && c.Role == ""
	switch {
	case d.Name == "hex" && isRaw:
		// Bytes print in hexadecimal.
	case d.Name == "string" && isRaw:
		c.Type = modbundle.ArrayOf("text", size)
	case d.Name == "regexp" && elem == "text" && c.Match == nil:
		c.Match = d.Regexps
	case d.Name == "inet_ip" && isRaw && size == 4:
		c.Type = "ip4"
	case d.Name == "inet_ip" && isRaw && size == 16:
		c.Type = "ip"
	case (d.Name == "ksym" || d.Name == "kstack") && isRaw && size%8 == 0:
		c.Type = modbundle.ArrayOf(modbundle.KernelStack, size/8)
	case d.Name == "uint" && isRaw && integer.IsInteger():
		c.Type = integer
	case nameSources[d.Name] != "" && (isRaw || isNumber) && integer.IsInteger():
		c.Type, c.Names = integer, nameSources[d.Name]
	case d.Name == "static_map" && isNumber:
		c.Enum = d.StaticMap
	case d.Name == "cgroup" && isNumber:
		c.Role = rowset.RoleCgroup // which gives the row its pod
	default:
		return false
	}
	return true
}
