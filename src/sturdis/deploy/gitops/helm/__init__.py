"""The values of the Helm chart, and the templates that apply them."""
