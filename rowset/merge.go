package rowset

import (
	"slices"
	"strings"
)

// ColumnRow is the ID of a stored row within its node and module. Scans supply it on
// request.
const ColumnRow = "trivet_row"

// Names returns the names of the columns.
func (cs Columns) Names() []string {
	names := make([]string, len(cs))
	for i, c := range cs {
		names[i] = c.Name
	}
	return names
}

// Merge returns cs followed by the columns of other that differ from all of cs in
// name or type. It does not modify cs.
func (cs Columns) Merge(other Columns) Columns {
	cs = slices.Clip(cs)
	for _, o := range other {
		if !slices.ContainsFunc(cs, func(c Column) bool { return c.Type == o.Type && strings.EqualFold(c.Name, o.Name) }) {
			cs = append(cs, o)
		}
	}
	return cs
}
