package terraform

import (
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/meshd/meshd/server/export/tfshape"
)

// attributesOf returns the schema attributes of a resource or nested object, with descriptions from texts under prefix. Optional attributes
// are also computed, so that a plan can keep a value that is equivalent to unset; see pair.keep.
func attributesOf(attributes []tfshape.Attribute, prefix string) map[string]schema.Attribute {
	all := map[string]schema.Attribute{}
	for _, a := range attributes {
		at := prefix + "." + a.Name
		says, optional := texts()[at], !a.Required
		switch {
		case a.Type == tfshape.Object && a.Many == tfshape.List:
			all[a.Name] = schema.ListNestedAttribute{
				NestedObject: schema.NestedAttributeObject{Attributes: attributesOf(a.Fields, at)},
				Required:     a.Required, Optional: optional, Computed: optional, MarkdownDescription: says,
			}
		case a.Type == tfshape.Object && a.Many == tfshape.Map:
			all[a.Name] = schema.MapNestedAttribute{
				NestedObject: schema.NestedAttributeObject{Attributes: attributesOf(a.Fields, at)},
				Required:     a.Required, Optional: optional, Computed: optional, MarkdownDescription: says,
			}
		case a.Type == tfshape.Object:
			all[a.Name] = schema.SingleNestedAttribute{
				Attributes: attributesOf(a.Fields, at), Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says,
			}
		case a.Many == tfshape.List:
			all[a.Name] = schema.ListAttribute{ElementType: scalar(a.Type), Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		case a.Many == tfshape.Set:
			all[a.Name] = schema.SetAttribute{ElementType: scalar(a.Type), Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		case a.Many == tfshape.Map:
			all[a.Name] = schema.MapAttribute{ElementType: scalar(a.Type), Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		case a.Type == tfshape.Bool:
			all[a.Name] = schema.BoolAttribute{Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		case a.Type == tfshape.Int:
			all[a.Name] = schema.Int64Attribute{Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		case a.Type == tfshape.Float:
			all[a.Name] = schema.Float64Attribute{Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		default:
			all[a.Name] = schema.StringAttribute{Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		}
	}
	return all
}

func scalar(t tfshape.Type) attr.Type {
	switch t {
	case tfshape.Bool:
		return types.BoolType
	case tfshape.Int:
		return types.Int64Type
	case tfshape.Float:
		return types.Float64Type
	case tfshape.StringMap:
		return types.MapType{ElemType: types.StringType}
	case tfshape.StringSet:
		return types.SetType{ElemType: types.StringType}
	case tfshape.String, tfshape.Object:
	}
	return types.StringType
}

// typeOf returns an attribute's type.
func typeOf(a tfshape.Attribute) attr.Type {
	t := scalar(a.Type)
	if a.Type == tfshape.Object {
		t = objectOf(a.Fields)
	}
	switch a.Many {
	case tfshape.List:
		return types.ListType{ElemType: t}
	case tfshape.Set:
		return types.SetType{ElemType: t}
	case tfshape.Map:
		return types.MapType{ElemType: t}
	case tfshape.Single:
	}
	return t
}

func objectOf(attributes []tfshape.Attribute) types.ObjectType {
	t := types.ObjectType{AttrTypes: map[string]attr.Type{}}
	for _, a := range attributes {
		t.AttrTypes[a.Name] = typeOf(a)
	}
	return t
}
