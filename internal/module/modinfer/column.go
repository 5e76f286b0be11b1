package modinfer

import (
	"cmp"
	"slices"

	"github.com/cilium/ebpf/btf"

	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
	"trivet/internal/slicesx"
	"trivet/rowset"
)

func (r *resolver) resolveColumns() error {
	switch {
	case r.m.WasmFunction != "":
		return nil // the guest writes text, not a struct
	case r.m.Poll == nil:
		return r.resolveEventColumns()
	case r.m.Poll.Map == "":
		return r.mergeColumns(r.walkVariables())
	}
	name := r.m.Poll.Map
	m := r.spec.Maps[name]
	if (m.Key == nil || m.Value == nil) && r.hasLayout() {
		return nil // there is no type with which to compare the manifest
	}
	w := walker{region: r.facts.Key(name), key: true}
	w.walk("", cmp.Or[btf.Type](m.Key, &btf.Int{Size: m.KeySize}), 0, 0)
	if len(w.leaves) == 1 && !bpfobject.IsHash(m.Type) && m.MaxEntries == 1 {
		w.leaves = nil // the index of an array with one entry says nothing
	}
	w.region, w.key = r.facts.Value(name), false
	w.walk("", cmp.Or[btf.Type](m.Value, &btf.Int{Size: m.ValueSize}), 0, 0)
	// A value has no room for a flexible array member.
	return r.mergeColumns(slicesx.Filter(w.leaves, func(l leaf) bool { return l.Key || *l.Offset+l.Size() <= int(m.ValueSize) }))
}

// walkVariables returns the fields of the polled variables. Arrays of equal length
// yield an entry for each index.
func (r *resolver) walkVariables() []leaf {
	var variables []bpfobject.Variable
	var lengths []int
	for _, name := range r.m.Poll.Variables {
		v, _ := bpfobject.FindVariable(r.spec, name)
		variables, lengths = append(variables, v), append(lengths, r.countElements(v))
	}
	var w walker
	if lengths = slices.Compact(lengths); len(lengths) == 1 && lengths[0] > 0 {
		w.key, w.copies = true, lengths[0]
		w.add("key", 0, modbundle.Column{Type: "u32"})
	}
	r.m.Poll.Elements, w.key = w.copies, false
	offset := 0
	for _, v := range variables {
		t, path := v.Type, v.Name
		if array, ok := btf.UnderlyingType(t).(*btf.Array); ok && w.copies > 0 {
			t = array.Type
		}
		if len(variables) == 1 && bpfobject.Members(t) != nil {
			path = ""
		}
		w.region, w.bias, w.stride = r.facts.Value(v.Section), v.Offset-offset, bpfobject.Sizeof(t)
		w.walk(path, t, offset, 0)
		offset += w.stride
	}
	return w.leaves
}

// countElements returns the length of an array that is neither text nor a histogram,
// and otherwise 0.
func (r *resolver) countElements(v bpfobject.Variable) int {
	array, ok := btf.UnderlyingType(v.Type).(*btf.Array)
	if !ok || bpfobject.IsChar(array.Type) {
		return 0
	}
	_, integers := btf.UnderlyingType(array.Type).(*btf.Int)
	cell, _ := r.facts.Value(v.Section).Summarize(v.Offset, len(v.Value))
	declared := slices.ContainsFunc(r.m.Columns, func(c modbundle.Column) bool {
		return c.IsHistogram() && cmp.Or(c.Field, c.Name) == v.Name
	})
	if integers && (declared || bucketsName.MatchString(v.Name) || isLatencyBucket(cell.Index)) {
		return 0
	}
	return int(array.Nelems)
}

// mergeColumns sets the manifest's columns from the fields of the row type. Columns
// that the manifest already has select and refine fields.
func (r *resolver) mergeColumns(leaves []leaf) error {
	for i := range leaves {
		leaves[i].refine()
		if r.m.Poll != nil {
			leaves[i].refinePolled(r.m.Poll.Map)
		}
	}
	r.checkHistograms(leaves)
	leaves = splitThreadID(r.applyGadgetTypes(leaves))
	assignNames(leaves, r.m.Poll != nil)
	for i := range leaves {
		leaves[i].linkFamily(leaves)
		leaves[i].linkLength(leaves)
	}
	assignRoles(leaves)
	declared := r.m.Columns
	r.m.Columns = nil
	if len(declared) == 0 {
		r.selectAll(leaves)
	}
	for _, c := range declared {
		c, err := matchColumn(c, leaves)
		if err != nil {
			return err
		}
		r.m.Columns = append(r.m.Columns, c)
	}
	r.addReferenced(leaves)
	r.settleRoles(declared)
	r.reportHistograms(leaves)
	for i, c := range r.m.Columns {
		if c.Field == c.Name {
			r.m.Columns[i].Field = ""
		}
	}
	if n := len(r.m.Columns); n > modbundle.MaxColumns {
		return incomplete("a row has %d fields, at most %d are allowed", n, modbundle.MaxColumns).WithHint("select columns in a --manifest")
	}
	return nil
}

func (r *resolver) selectAll(leaves []leaf) {
	hasPID := slices.ContainsFunc(leaves, func(l leaf) bool { return l.Role == rowset.RolePID })
	hasCount := slices.ContainsFunc(leaves, func(l leaf) bool { return l.Role == rowset.RoleCount })
	for _, l := range leaves {
		if l.Type.StackRole() == rowset.RoleUserStack && !hasPID && !l.omitted {
			r.warnf("stack %s is not resolved because no field holds a process ID", l.Field)
			l.Type, l.Stacks = rawType(l.Size(), true), ""
			if l.Size() > 8 {
				l.Type = modbundle.ArrayOf("u64", l.Size()/8)
			}
		}
		// A row has room for one histogram, and a bucket number needs a count.
		isSecond := slices.ContainsFunc(r.m.Columns, modbundle.Column.IsHistogram)
		if l.IsHistogram() && (isSecond || (l.Key && !hasCount)) {
			l.dropScale()
		}
		if !l.omitted {
			r.m.Columns = append(r.m.Columns, l.Column)
		}
	}
}

// matchColumn completes a declared column from the field that it names.
func matchColumn(c modbundle.Column, leaves []leaf) (modbundle.Column, error) {
	i := indexOfField(c, leaves)
	if i < 0 {
		if c.Offset != nil && c.Type != "" {
			return c, nil // the manifest gives the whole layout
		}
		var fields []string
		for _, l := range leaves {
			fields = append(fields, l.Field)
		}
		return c, mismatch("column %s: the row has no field %s; it has %s", c.Name, cmp.Or(c.Field, c.Name), listNames(fields))
	}
	l := leaves[i].Column
	size, _, valid := c.Type.Layout()
	fieldSize, _, _ := l.Type.Layout()
	// A column may cover a part of its field if it says which, or if the field is flexible.
	mayBeShorter := c.Offset != nil || fieldSize == modbundle.MaxLength
	switch {
	case c.Offset != nil && *c.Offset != *l.Offset:
		return c, mismatch("column %s has offset %d, but the field is at %d", c.Name, *c.Offset, *l.Offset)
	case valid && (size > fieldSize || (size < fieldSize && !mayBeShorter)):
		return c, mismatch("column %s has type %s of %d bytes, but the field is %s of %d", c.Name, c.Type, size, l.Type, fieldSize)
	}
	return inherit(c, l), nil
}

// indexOfField returns the index of the leaf that c names, or -1. It prefers one that also has the name of c.
func indexOfField(c modbundle.Column, leaves []leaf) int {
	field := cmp.Or(c.Field, c.Name)
	if i := slices.IndexFunc(leaves, func(l leaf) bool { return l.Name == c.Name && (c.Field == "" || l.Field == field) }); i >= 0 {
		return i
	}
	return slices.IndexFunc(leaves, func(l leaf) bool { return l.Field == field || l.Name == field })
}

// inherit fills the unset parts of c from the inferred column.
func inherit(c, inferred modbundle.Column) modbundle.Column {
	if c.Histogram != "" && (inferred.Unit == modbundle.GuessedUnit || c.Histogram != inferred.Histogram) {
		inferred.Histogram, inferred.Step, inferred.Unit = "", 0, "" // the manifest has decided
	}
	if c.Type == "" && !c.HasNames() { // an explicit type asks for the number
		c.Enum, c.Names, c.Flags = inferred.Enum, inferred.Names, inferred.Flags
	}
	c.Field, c.Offset, c.Key = inferred.Field, inferred.Offset, inferred.Key
	if c.Bits == 0 {
		c.Bits, c.Shift = inferred.Bits, inferred.Shift
	}
	c.Type = cmp.Or(c.Type, inferred.Type)
	if c.Type == inferred.Type {
		c.Family, c.Stacks = cmp.Or(c.Family, inferred.Family), cmp.Or(c.Stacks, inferred.Stacks)
		c.NullIf, c.Histogram = cmp.Or(c.NullIf, inferred.NullIf), cmp.Or(c.Histogram, inferred.Histogram)
	}
	if _, _, array := c.Type.Array(); array {
		c.Length = cmp.Or(c.Length, inferred.Length)
	}
	if c.Type == inferred.Type || c.Type.IsInteger() || c.Type == "duration" {
		c.Aggregate, c.Unit = cmp.Or(c.Aggregate, inferred.Aggregate), cmp.Or(c.Unit, inferred.Unit)
	}
	if c.Type.IsInteger() && !c.HasNames() {
		c.Role = cmp.Or(c.Role, inferred.Role)
	}
	if c.IsHistogram() {
		c.Step = cmp.Or(c.Step, inferred.Step)
	}
	if c.IsHistogram() && inferred.IsHistogram() { // a parameter can change the unit
		c.Unit = cmp.Or(inferred.Unit, c.Unit)
	}
	return c
}

// addReferenced adds hidden columns for the lengths and families that are not selected.
func (r *resolver) addReferenced(leaves []leaf) {
	for _, l := range leaves {
		refersToLeaf := func(c modbundle.Column) bool { return c.Length == l.Name || c.Family == l.Name }
		if r.m.ColumnIndex(l.Name) < 0 && slices.ContainsFunc(r.m.Columns, refersToLeaf) {
			l.Hidden = true
			r.m.Columns = append(r.m.Columns, l.Column)
		}
	}
}

// settleRoles removes the inferred roles that another column has claimed.
func (r *resolver) settleRoles(declared []modbundle.Column) {
	taken := map[rowset.Role]bool{
		rowset.RoleCount: slices.ContainsFunc(r.m.Columns, func(c modbundle.Column) bool { return c.IsHistogram() && !c.Key }),
	}
	for _, c := range declared {
		taken[c.Role] = true
	}
	for i, c := range r.m.Columns {
		if taken[c.Role] && (i >= len(declared) || declared[i].Role == "") {
			r.m.Columns[i].Role = ""
		}
		taken[c.Role] = true
	}
}
