# Generates the OpenAPI 2 document that proto/openapi converts into gen/openapi.
version: v2
plugins:
  - local: protoc-gen-openapiv2
    out: .
    strategy: all
    opt:
      - grpc_api_configuration=proto/fanfare/v1/http.yaml
      - json_names_for_fields=false
      - allow_merge=true
      - merge_file_name=fanfare
      - generate_unbound_methods=false
      - openapi_naming_strategy=simple
      - disable_default_errors=true
