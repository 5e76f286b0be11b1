#!/usr/bin/env bash
# Packs the extension as a VSIX file, which is a ZIP archive with two manifests. Run it in the
# repository: Git writes the archive, with the time of HEAD, so that it is reproducible.
#
# Usage: editors/vscode/pack.sh VERSION FILE
set -euo pipefail
version=${1:?usage: $0 VERSION FILE} out=$(realpath -m "${2:?usage: $0 VERSION FILE}")
here=$(dirname "$(realpath "$0")")

types='<?xml version="1.0" encoding="utf-8"?>
<Types xmlns="http://schemas.openxmlformats.org/package/2006/content-types">
  <Default Extension=".js" ContentType="application/javascript"/>
  <Default Extension=".json" ContentType="application/json"/>
  <Default Extension=".md" ContentType="text/markdown"/>
  <Default Extension=".vsixmanifest" ContentType="text/xml"/>
</Types>'
manifest='<?xml version="1.0" encoding="utf-8"?>
<PackageManifest Version="2.0.0" xmlns="http://schemas.microsoft.com/developer/vsx-schema/2011">
  <Metadata>
    <Identity Language="en-US" Id="trivet" Version="'$version'" Publisher="trivet"/>
    <DisplayName>trivet</DisplayName>
  </Metadata>
  <Installation><InstallationTarget Id="Microsoft.VisualStudio.Code"/></Installation>
  <Assets><Asset Type="Microsoft.VisualStudio.Code.Manifest" Path="extension/package.json" Addressable="true"/></Assets>
</PackageManifest>'

TZ=UTC git -C "$(git rev-parse --show-toplevel)" archive --format zip -o "$out" \
  --add-virtual-file "[Content_Types].xml:$types" \
  --add-virtual-file "extension.vsixmanifest:$manifest" \
  --add-virtual-file "extension/package.json:$(sed "s/\"0\.0\.0\"/\"$version\"/" "$here/package.json")" \
  --prefix extension/ --add-file "$here/extension.js" --add-file "$here/launch.js" --add-file "$here/README.md" \
  HEAD LICENSE
