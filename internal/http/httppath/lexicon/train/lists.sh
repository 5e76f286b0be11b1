#!/bin/bash
# lists.sh DIR writes the word list of each language of the model to DIR/LANGUAGE.txt.
# It needs Debian 12, and the tools of its package tesseract-ocr.
set -euo pipefail
mkdir -p "$1" && cd "$1"
for language in ces dan deu eng fin fra hrv hun ind ita nld nor pol por ron rus spa swa swe tur vie; do
  apt-get download "tesseract-ocr-$language=1:4.1.0-2"
  dpkg-deb --extract "tesseract-ocr-${language}"_*.deb package
  combine_tessdata -u "package/usr/share/tesseract-ocr/5/tessdata/$language.traineddata" "$language."
  dawg2wordlist "$language.lstm-unicharset" "$language.lstm-word-dawg" "$language.txt"
done
