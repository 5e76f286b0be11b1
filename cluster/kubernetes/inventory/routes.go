package inventory

import (
	"fmt"
	"strings"
	"unicode"
	"unique"

	"trivet/internal/http/httppath"
	"trivet/internal/kube"
)

// routesAnnotation lists the templates of a pod's HTTP routes, separated by commas or white space.
const routesAnnotation = kube.Group + "/routes"

// parseRoutes returns the valid templates, separated by spaces, and describes the first that it has ignored.
func parseRoutes(annotation string) (routes, problem string) {
	templates, err := httppath.ParseTemplates(strings.FieldsFunc(annotation, func(r rune) bool { return r == ',' || unicode.IsSpace(r) }))
	if err != nil {
		problem = fmt.Sprintf("an entry of the annotation %s is ignored: %v", routesAnnotation, err)
	}
	return unique.Make(templates.String()).Value(), problem // the pods of a workload share the text
}
