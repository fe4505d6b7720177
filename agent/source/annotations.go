package source

import (
	"maps"
	"strings"
)

// AnnotationsOf picks the labels of the mesh from the annotations of a Kubernetes object.
// Other products have keys such as "mesh.example.com/x", so a key with a slash is ours only
// as an upstream.
func AnnotationsOf(annotations map[string]string) Labels {
	l := LabelsOf(annotations)
	maps.DeleteFunc(l, func(key, _ string) bool { return strings.Contains(key, "/") && !strings.HasPrefix(key, "upstream.") })
	return l
}
