#compdef understudy
# zsh completion for understudy. The command itself lists the candidates. The variable 0 makes it
# add descriptions.
local -a asked answers
asked=("${(@)words[1,CURRENT-1]}")
[[ $words[CURRENT] != -* ]] || asked+=("$words[CURRENT]")
answers=("${(@f)$(env 0=zsh "${asked[@]}" --generate-bash-completion 2>/dev/null)}")
if [[ -n $answers[1] ]]; then
	_describe understudy answers
else
	_files
fi
