// Package sites tests that two peered meshes behave like one, with real programs.
//
// TestCrossing crosses every traffic setting with every path that a call can take. To add a setting, give it a row
// in settings_test.go.
package sites
