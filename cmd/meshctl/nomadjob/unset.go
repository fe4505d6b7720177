package nomadjob

import (
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/hclsyntax"
)

// errUnset marks an expression that depends on an input variable without a value.
var errUnset = errors.New("has no value")

// incidentalPath matches the settings and blocks of a job that have nothing to do with Consul.
var incidentalPath = regexp.MustCompile(`^(group\.)?(task\.)?(service\.connect\.sidecar_task\.)?(` +
	`count|datacenters|region|priority|node_pool|constraint|affinity|spread|periodic|scaling|restart|reschedule|migrate|update|` +
	`resources|logs|volume|volume_mount|ephemeral_disk|user|vault|kill_timeout|kill_signal|config\.(auth|force_pull))($|\.)`)

// imagePath matches the image of an application's task.
var imagePath = regexp.MustCompile(`^(group\.)?task\.config\.image$`)

// attribute evaluates an attribute of the current block. It returns nil for an unset variable that can't affect the verdict.
func (e *evaluator) attribute(a *hclsyntax.Attribute, scope *hcl.EvalContext) (result any, err error) {
	value, err := e.value(a.Expr, scope)

	switch {
	case err == nil:
		result = plain(value)
	case errors.Is(err, errUnset) && imagePath.MatchString(e.pathTo(a.Name)):
		result = e.partialImage(a.Expr, scope)
	case !e.isIncidental(a.Name, err):
		return nil, err
	}

	return result, nil
}

// isIncidental reports whether the verdict stands although a part of the current block failed with err.
func (e *evaluator) isIncidental(name string, err error) bool {
	return errors.Is(err, errUnset) && incidentalPath.MatchString(e.pathTo(name))
}

func (e *evaluator) pathTo(name string) string {
	return strings.TrimPrefix(strings.Join(e.path, ".")+"."+name, ".")
}

// partialImage returns the known parts of an image's name, which can identify a program that uses Consul even without the tag.
func (e *evaluator) partialImage(expr hclsyntax.Expression, scope *hcl.EvalContext) string {
	template, ok := expr.(*hclsyntax.TemplateExpr)
	if !ok {
		return ""
	}

	var name strings.Builder

	for _, part := range template.Parts {
		value, err := e.value(part, scope)
		if err != nil {
			name.WriteString("unknown")
			continue
		}

		fmt.Fprint(&name, plain(value))
	}

	return name.String()
}
