package verdict

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// unpaired is the index of the partner of an item that has none.
const unpaired = -1

// compareLists requires the items that both of the baseline's lists have, in the order on which those agree.
func (c *comparison) compareLists(field string, lists triple[[]any]) {
	items := place{field: cmp.Or(strings.TrimPrefix(field, wholeBody), ".") + "[]"}
	indexed := mapTriple(lists, indexList)
	keys := findKeys(indexed.before, indexed.after)
	inNow := pairItems(indexed.before, indexed.now, keys)
	inAfter := pairItems(indexed.before, indexed.after, keys)

	var common []triple[int]
	var missing []any
	earlierFindings := len(c.findings)
	for i, item := range lists.before {
		switch {
		case inAfter[i] == unpaired: // it has been removed, perhaps before the build looked
		case inNow[i] == unpaired:
			missing = append(missing, item)
		default:
			common = append(common, triple[int]{before: i, now: inNow[i], after: inAfter[i]})
			c.compare(items.field, triple[any]{before: item, now: lists.now[inNow[i]], after: lists.after[inAfter[i]]})
		}
	}
	// Without keys, a wrong value can make an item look moved.
	if len(keys) > 0 || len(c.findings) == earlierFindings {
		c.compareOrder(items.field, lists, common)
	}
	if missing != nil {
		d := Difference{Field: items.field, Was: formatValue(missing[0]), Now: formatValue(absent{}), Missing: len(missing)}
		c.add(finding{Difference: d, claim: claim{items, noItemMissing}})
	}

	extra := listUnpaired(lists.now, inNow)
	itemsChange := len(lists.before) != len(lists.after) || slices.Contains(inAfter, unpaired)
	switch {
	case itemsChange: // an item may have come and gone, so only their number says something
		isUnknown := func(item any) bool { return indexed.after.holders[describeWhole(item)] == nil }
		c.noteChange(items, !slices.ContainsFunc(extra, isUnknown))
		c.compareSizes("the length of "+items.field, mapTriple(lists, func(list []any) int { return len(list) }))
	case extra != nil:
		d := Difference{Field: items.field, Was: formatValue(absent{}), Now: formatValue(extra[0]), Extra: len(extra)}
		c.add(finding{Difference: d, claim: claim{items, noItemExtra}})
	}
}

// compareOrder checks each two neighbors that keep their order in the baseline. common has the indexes
// of the items that all three lists have, in the order of the first.
func (c *comparison) compareOrder(items string, lists triple[[]any], common []triple[int]) {
	at := place{field: "the order of " + items}
	isAsBefore := slices.IsSortedFunc(common, func(a, b triple[int]) int { return a.now - b.now })
	isAsAfter := true
	for i := 1; i < len(common); i++ {
		first, second := common[i-1], common[i]
		isAsAfter = isAsAfter && (first.now < second.now) == (first.after < second.after)
		switch {
		case first.after > second.after:
			c.changed[at] = true
		case first.now > second.now:
			moved := first
			if first.now == first.before {
				moved = second
			}
			item := formatValue(lists.before[moved.before]) + " at index "
			d := Difference{Field: at.field, Was: fmt.Sprint(item, moved.before), Now: fmt.Sprint(item, moved.now)}
			c.add(finding{Difference: d, claim: claim{at, sameValue}})
		}
	}
	if c.changed[at] {
		c.noteChange(at, isAsBefore || isAsAfter)
	}
}

// listUnpaired returns the items whose indexes are not among partners.
func listUnpaired(list []any, partners []int) (rest []any) {
	for _, i := range listFreeIndexes(len(list), partners) {
		rest = append(rest, list[i])
	}
	return rest
}

func listFreeIndexes(length int, partners []int) (free []int) {
	taken := make([]bool, length)
	for _, i := range partners {
		if i != unpaired {
			taken[i] = true
		}
	}
	for i := range length {
		if !taken[i] {
			free = append(free, i)
		}
	}
	return free
}

// A feature is a value at a path within an item of a list, or the whole item.
type feature struct {
	path, value string
	isWhole     bool
}

func describeWhole(item any) feature { return feature{value: fmt.Sprint(item), isWhole: true} }

// An indexedList finds the items of a list by their features.
type indexedList struct {
	items []any
	// holders has the indexes of the items with each feature, in order.
	holders map[feature][]int
}

func indexList(items []any) indexedList {
	holders := map[feature][]int{}
	var visit func(i int, path string, v any)
	visit = func(i int, path string, v any) {
		switch v := v.(type) {
		case map[string]any:
			for key, member := range v {
				visit(i, path+"."+key, member)
			}
		case []any:
			for _, element := range v {
				visit(i, path+"[]", element)
			}
		default:
			f := feature{path: path, value: fmt.Sprint(v)}
			holders[f] = append(holders[f], i)
		}
	}
	for i, item := range items {
		visit(i, "", item)
		whole := describeWhole(item)
		holders[whole] = append(holders[whole], i)
	}
	return indexedList{items: items, holders: holders}
}

// findUniquePaths returns the paths at which the list has as many values as items, and none of them twice.
func (l indexedList) findUniquePaths() map[string]bool {
	values, repeated := map[string]int{}, map[string]bool{}
	for f, holders := range l.holders {
		if !f.isWhole {
			values[f.path]++
			repeated[f.path] = repeated[f.path] || len(holders) > 1
		}
	}
	unique := map[string]bool{}
	for path, n := range values {
		unique[path] = n == len(l.items) && !repeated[path]
	}
	return unique
}

// findKeys returns the paths that identify an item, as an ID does: their values are unique in both of
// the baseline's lists, and not all of them are new in the second.
func findKeys(before, after indexedList) map[string]bool {
	keys := map[string]bool{}
	if len(before.items) < 2 { // each value of a single item is unique
		return keys
	}
	uniqueBefore, uniqueAfter := before.findUniquePaths(), after.findUniquePaths()
	for f := range before.holders {
		if !f.isWhole && uniqueBefore[f.path] && uniqueAfter[f.path] && after.holders[f] != nil {
			keys[f.path] = true
		}
	}
	return keys
}

// A pair has the index of an item in each of two lists.
type pair struct{ ours, theirs int }

// A likeness says how much the items of a pair have in common.
type likeness struct {
	// votes has a share for each common value, which is smaller the more items have that value. It is an
	// integer, so that the sum does not depend on the order of a map.
	votes int
	// keys counts the keys that have the same value in both.
	keys int
}

const (
	// fullVote is the vote of a value that only one item has.
	fullVote = 1 << 10
	// equalVote makes two equal items a pair, whatever values they share with others.
	equalVote = 1 << 30
)

func measureLikeness(ours, theirs indexedList, keys map[string]bool) map[pair]likeness {
	likenesses := map[pair]likeness{}
	for f, holders := range ours.holders {
		for k := range min(len(holders), len(theirs.holders[f])) {
			p := pair{ours: holders[k], theirs: theirs.holders[f][k]}
			l := likenesses[p]
			if f.isWhole {
				l.votes += equalVote
			} else {
				l.votes += fullVote / len(holders)
			}
			if !f.isWhole && keys[f.path] {
				l.keys++
			}
			likenesses[p] = l
		}
	}
	return likenesses
}

// pairItems returns for each of our items the index of the same item among theirs, or unpaired. The pairs
// with the most in common come first, so an item is still found if one of its values is wrong.
func pairItems(ours, theirs indexedList, keys map[string]bool) []int {
	likenesses := measureLikeness(ours, theirs, keys)
	candidates := slices.SortedFunc(maps.Keys(likenesses), func(a, b pair) int {
		return cmp.Or(likenesses[b].votes-likenesses[a].votes, a.ours-b.ours, a.theirs-b.theirs)
	})
	partners := slices.Repeat([]int{unpaired}, len(ours.items))
	taken := make([]bool, len(theirs.items))
	for _, p := range candidates {
		// A price or a title can be unique in a short list, and yet the same in two items of different lists.
		mayBeSame := 2*likenesses[p].keys >= len(keys)
		if mayBeSame && partners[p.ours] == unpaired && !taken[p.theirs] {
			partners[p.ours] = p.theirs
			taken[p.theirs] = true
		}
	}
	free := listFreeIndexes(len(theirs.items), partners)
	// Values without fields, in two lists of one length, may be a tuple such as [time, value].
	mayBeTuple := keys[""] && len(ours.items) == len(theirs.items)
	for i := range partners {
		switch {
		case partners[i] != unpaired:
		case len(keys) == 0 && len(free) > 0: // nothing but their order tells the remaining items apart
			partners[i] = free[0]
			free = free[1:]
		case mayBeTuple && !taken[i]:
			partners[i] = i
		}
	}
	return partners
}
