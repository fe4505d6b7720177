package terraform

import (
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/meshd/meshd/terraform/shape"
)

// attributesOf returns the attributes of a resource, or of an object in it, which texts
// describes under prefix. What is optional is computed, too, so that a plan may keep what
// means the same as nothing: see pair.keep.
func attributesOf(attributes []shape.Attribute, prefix string) map[string]schema.Attribute {
	all := map[string]schema.Attribute{}
	for _, a := range attributes {
		at := prefix + "." + a.Name
		says, optional := texts()[at], !a.Required
		switch {
		case a.Type == shape.Object && a.Many == shape.List:
			all[a.Name] = schema.ListNestedAttribute{
				NestedObject: schema.NestedAttributeObject{Attributes: attributesOf(a.Fields, at)},
				Required:     a.Required, Optional: optional, Computed: optional, MarkdownDescription: says,
			}
		case a.Type == shape.Object && a.Many == shape.Map:
			all[a.Name] = schema.MapNestedAttribute{
				NestedObject: schema.NestedAttributeObject{Attributes: attributesOf(a.Fields, at)},
				Required:     a.Required, Optional: optional, Computed: optional, MarkdownDescription: says,
			}
		case a.Type == shape.Object:
			all[a.Name] = schema.SingleNestedAttribute{
				Attributes: attributesOf(a.Fields, at), Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says,
			}
		case a.Many == shape.List:
			all[a.Name] = schema.ListAttribute{ElementType: scalar(a.Type), Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		case a.Many == shape.Set:
			all[a.Name] = schema.SetAttribute{ElementType: scalar(a.Type), Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		case a.Many == shape.Map:
			all[a.Name] = schema.MapAttribute{ElementType: scalar(a.Type), Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		case a.Type == shape.Bool:
			all[a.Name] = schema.BoolAttribute{Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		case a.Type == shape.Int:
			all[a.Name] = schema.Int64Attribute{Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		case a.Type == shape.Float:
			all[a.Name] = schema.Float64Attribute{Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		default:
			all[a.Name] = schema.StringAttribute{Required: a.Required, Optional: optional, Computed: optional, MarkdownDescription: says}
		}
	}
	return all
}

func scalar(t shape.Type) attr.Type {
	switch t {
	case shape.Bool:
		return types.BoolType
	case shape.Int:
		return types.Int64Type
	case shape.Float:
		return types.Float64Type
	case shape.StringMap:
		return types.MapType{ElemType: types.StringType}
	case shape.String, shape.Object:
	}
	return types.StringType
}

// typeOf returns the type of what an attribute holds.
func typeOf(a shape.Attribute) attr.Type {
	t := scalar(a.Type)
	if a.Type == shape.Object {
		t = objectOf(a.Fields)
	}
	switch a.Many {
	case shape.List:
		return types.ListType{ElemType: t}
	case shape.Set:
		return types.SetType{ElemType: t}
	case shape.Map:
		return types.MapType{ElemType: t}
	case shape.Single:
	}
	return t
}

func objectOf(attributes []shape.Attribute) types.ObjectType {
	t := types.ObjectType{AttrTypes: map[string]attr.Type{}}
	for _, a := range attributes {
		t.AttrTypes[a.Name] = typeOf(a)
	}
	return t
}
