// Package formats tests that what the released builds stored opens, whole, in this one.
//
// testdata has a directory for each commit of package released, and in it one for each format. The
// released builds wrote those files, so never edit them. "make record-release" adds the missing ones.
package formats
