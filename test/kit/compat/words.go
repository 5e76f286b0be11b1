package main

import (
	"go/ast"
	"go/constant"
	"go/types"
	"regexp"
	"strings"
)

// wordsOrigin is the group of all strings in the program. It guards the documented names and values
// that have no type of their own, such as the keys of the cluster's settings.
const wordsOrigin = "strings of the program that the docs show"

// enumOrigin and a named string type make the origin of its constants.
const enumOrigin = "values of "

// readWord reads a string. A plain word such as "Date" may be in both the code and the docs by chance.
func (s *surface) readWord(word string) {
	s.record(wordsOrigin, fact{word, ""}, s.shown[word] && compoundName.MatchString(word))
}

var compoundName = regexp.MustCompile(`^\w+[_/-]\w`)

// joinWords adds the documented names that the program joins from two strings, as it does for many metrics.
func (s *surface) joinWords() {
	words := s.groups[wordsOrigin]
	for name := range s.shown {
		for i, c := range name {
			hasPrefix := words.has(name[:i]) || words.has(name[:i+1])
			if c == '_' && hasPrefix && words.has(name[i+1:]) && strings.HasPrefix(name, "trivet_") {
				s.readWord(name)
			}
		}
	}
}

// readMessage finds the types whose values reach users as strings of the API, such as an actor's state.
func (s *surface) readMessage(info *types.Info, message *ast.CompositeLit, printed map[types.Type]bool) {
	t, ok := info.TypeOf(message).(*types.Named)
	if !ok || t.Obj().Pkg() == nil || s.api[t.Obj().Pkg().Path()] == nil {
		return
	}
	for node := range ast.Preorder(message) {
		if call, ok := node.(*ast.CallExpr); ok && types.ExprString(call.Fun) == "string" {
			printed[info.TypeOf(call.Args[0])] = true
		}
	}
}

// readConstants reads the string constants. Of those with a named type, users know those that are printed or documented.
func (s *surface) readConstants(scope *types.Scope, printed map[types.Type]bool) {
	for _, name := range scope.Names() {
		c, ok := scope.Lookup(name).(*types.Const)
		if !ok || c.Val().Kind() != constant.String {
			continue
		}
		value := constant.StringVal(c.Val())
		s.record(wordsOrigin, fact{value, ""}, c.Exported() && s.shown[value])
		if t, ok := types.Unalias(c.Type()).(*types.Named); ok {
			s.record(enumOrigin+t.String(), fact{value, ""}, value != "" && (printed[t] || s.shown[value]))
		}
	}
}

// dropInternalEnums forgets the types of which users know less than half the values. Those are in the docs by chance.
func (s *surface) dropInternalEnums() {
	for origin, values := range s.groups {
		known := 0
		for _, isPromised := range values {
			if isPromised {
				known++
			}
		}
		if strings.HasPrefix(origin, enumOrigin) && 2*known < len(values) {
			for f := range values {
				values[f] = false
			}
		}
	}
}
