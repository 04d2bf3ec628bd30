"""The files of the model store on one machine. Everything here blocks."""
