package rowset

import "strings"

// ModuleOf returns the module that a table belongs to. A table is named after its module,
// or MODULE_TABLE if the module has several. The name of a module has no underscore.
func ModuleOf(table string) string {
	module, _, _ := strings.Cut(table, "_")
	return module
}

// Selects reports whether name is that of the table or of its module.
func Selects(name, table string) bool { return name == table || name == ModuleOf(table) }
